"""Describes the records that a change has written, for its response and for the history."""

import json
from collections.abc import Iterable
from hashlib import sha256
from typing import Any

from smartgw.features.apps.domain_keys import claim_of_key
from smartgw.features.apps.records import (
    App,
    Policy,
    app_fields,
)
from smartgw.features.changes.api.document import (
    ChangeDocument,
    content_in,
)
from smartgw.features.changes.history import (
    Content,
    PastRecord,
    declared,
)
from smartgw.features.changes.managers import (
    is_live,
)
from smartgw.features.changes.summaries import DESCRIBED_KINDS
from smartgw.features.domains.records import DomainClaim
from smartgw.state.interface import (
    Committed,
)
from smartgw.state.kinds import encode, kind_of, path_of
from smartgw.state.settings import SharedSettings


def changed_records(
    document: ChangeDocument, committed: Committed, in_full: bool
) -> list[dict[str, Any]]:
    """Return each changed record as a `ChangedRecord`.

    Rules are replaced by their digest unless `in_full` is set.
    """
    before = committed.before
    # Moving a domain also releases the previous app's claim.
    moved = {
        key: None
        for key, claim in committed.change.items()
        if claim_of_key(key) and not is_live(claim) and is_live(before.record(key))
    }
    return [
        {
            "record": path_of(key),
            "action": _action(
                key in before.unreadable or is_live(before.record(key)), content is not None
            ),
            "before": _display_value(content_in(before, key), in_full),
            "after": _display_value(
                content if isinstance(content, bytes) else committed.change[key], in_full
            ),
        }
        for key, content in (document.contents | moved).items()
        if key in committed.change
    ]


def past_records(past: Iterable[PastRecord]) -> list[dict[str, Any]]:
    """Return `record`, `before` and `after` for each declared record that a past change altered."""
    return [
        {"record": path_of(item.key), "before": before, "after": after}
        for item in past
        if kind_of(item.key) in DESCRIBED_KINDS
        and (before := _display_value(item.before, in_full=True))
        != (after := _display_value(item.after, in_full=True))
    ]


def _action(existed: bool, exists: bool) -> str:
    if not exists:
        return "delete"
    return "replace" if existed else "create"


def _display_value(content: Content, in_full: bool) -> Any:
    if not content:
        return None
    if isinstance(content, DomainClaim):
        return declared(content)
    if isinstance(content, Policy):
        content = content.content
    if isinstance(content, bytes):
        # Plugin settings may contain secrets.
        return json.loads(content) if in_full else {"digest": sha256(content).hexdigest()[:16]}
    if isinstance(content, SharedSettings):
        return content.values
    if isinstance(content, App):
        return app_fields(content)
    fields = json.loads(encode(content))
    for name in ("v", "created_by", "creator_tokens"):
        fields.pop(name, None)
    return fields
