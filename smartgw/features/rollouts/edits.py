"""What a rollout changes, as a diff and as a change document. Does no I/O.

A rollout that is rolled back keeps its edit, so that its author can correct it and try again.
"""

import json
import zlib
from typing import Any, Final

from smartgw.features.apps.queries import get_rules
from smartgw.features.apps.records import (
    APPS,
    POLICIES,
    RULES,
    App,
    Policy,
    app_fields,
    app_of_rules_key,
)
from smartgw.features.rollouts.records import (
    EDIT_PIECE,
    Pinned,
    Rollout,
    RolloutPiece,
    decompress,
    piece_key,
)
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import kind_of, path_of
from smartgw.state.parts import MAX_PART_BYTES

type Diff = list[dict[str, Any]]
"""Each changed app, policy and rules document as a `RecordDiff` without its `text`."""
_UNWRITABLE_FIELDS: Final = ("app_id", "owner_epoch", "moving_to", "unpinning")
_KEPT_FIELDS: Final = ("state", "owner")
"""An existing app keeps its current values of these fields if a change omits them."""


def diff_of(desired: ConfigState, pinned: Pinned) -> Diff:
    """Return how a rollout's records differ from the current ones."""
    after, _ = desired.with_change(pinned.merged_with(desired))
    return [
        {"record": path_of(key), "before": _value(desired, key), "after": _value(after, key)}
        for key in pinned.change
        if kind_of(key) in (APPS, RULES, POLICIES)
    ]


def edit_piece(desired: ConfigState, rollout: Rollout, pinned: Pinned) -> RolloutPiece | None:
    """Return the record that keeps a rollout's diff, or None if it does not fit into one.

    Every gateway holds these records in memory, and they count against no quota.
    """
    content = zlib.compress(json.dumps(diff_of(desired, pinned)).encode())
    return RolloutPiece(rollout.id, EDIT_PIECE, content) if len(content) <= MAX_PART_BYTES else None


def kept_diff(desired: ConfigState, rollout_id: str) -> Diff:
    """Return the diff that a rollout has kept, which is empty if it has none."""
    piece = desired.get(piece_key(rollout_id, EDIT_PIECE), RolloutPiece)
    try:
        return [] if piece is None else list(json.loads(decompress(piece.content)))
    except TypeError, ValueError, zlib.error:
        return []


def change_document(diff: Diff) -> dict[str, Any]:
    """Return the body for `POST /api/v3/changes` that makes the changes of a diff."""
    document: dict[str, Any] = {}
    for item in diff:
        section, _, name = item["record"].partition("/")
        value = item["after"]
        if value is None:
            document.setdefault("delete", []).append(item["record"])
        elif not name:
            document[section] = value.get("plugins", [])
        else:
            if section == APPS:
                value = _declared_fields(value, is_new=item["before"] is None)
            document.setdefault(section, {})[name] = value
    return document


def _declared_fields(app: dict[str, Any], *, is_new: bool) -> dict[str, Any]:
    omitted = _UNWRITABLE_FIELDS if is_new else (*_UNWRITABLE_FIELDS, *_KEPT_FIELDS)
    return {name: value for name, value in app.items() if name not in omitted}


def _value(state: ConfigState, key: str) -> Any:
    """Return an app, a policy or rules as JSON values, or None if it does not exist."""
    app_id = app_of_rules_key(key)
    if app_id is not None:
        return json.loads(get_rules(state, app_id) or b"null")
    if (policy := state.get(key, Policy)) is not None:
        return json.loads(policy.content)
    app = state.record(key)
    return app_fields(app) if isinstance(app, App) else None
