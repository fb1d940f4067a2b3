"""Rejects unsafe deletions of apps, and finds the records that are deleted with an app."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from smartgw.control.api.responses import ApiError
from smartgw.features.apps.deleted import AppDeletions
from smartgw.features.apps.domain_keys import DOMAINS, claim_of_key
from smartgw.features.apps.queries import SENDERS, referenced_apps
from smartgw.features.apps.records import (
    MAX_PARTS,
    RULE_PARTS,
    app_key,
    app_of_key,
    rules_key,
)
from smartgw.features.changes.managers import (
    is_live,
)
from smartgw.features.domains.shared_target import target_key
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import MAX_CHANGE
from smartgw.state.kinds import describe_key
from smartgw.state.lookups import BY_APP

_MAX_DELETED_CLAIMS: Final = MAX_CHANGE - MAX_PARTS - 4
"""Leaves room in the change for the app, its rules and its deletion marker."""
_MAX_USES_IN_MESSAGE: Final = 5
_MAX_USES_IN_DETAILS: Final = 1_000


class Deletions(AppDeletions):
    """Checks deletions of apps."""

    def check(self, desired: ConfigState, change: StateChange) -> None:
        """Raise ApiError if a change deletes an app that is in use."""
        deleted = (
            key for key, record in desired.effective_change(change).items() if record is None
        )
        if app_ids := [*filter(None, map(app_of_key, deleted))]:
            _reject_if_in_use(referrers_of(desired.with_change(change)[0], app_ids))

    def released_claims(self, desired: ConfigState, change: StateChange) -> StateChange:
        """Return deletions for the released domain claims of the apps that a change deletes.

        Otherwise, their tokens could verify a domain for a later app with the same ID.
        """
        deleted = (key for key, record in change.items() if record is None)
        if not (app_ids := [*filter(None, map(app_of_key, deleted))]):
            return {}
        after, _ = desired.with_change(change)
        referrers = referrers_of(after, app_ids).values()
        return {key: None for keys in referrers for key in keys if not is_live(after.record(key))}

    def cascade(self, app_id: str, desired: ConfigState) -> StateChange:
        """Return the deletions of an app's rules and domains, which belong in the same change.

        Raises:
            ApiError: Another app needs the app, or it has too many domains for one change.
        """
        own_suffix = f".{app_id.encode().hex()}"
        referrers = referrers_of(desired, (app_id,)).get(app_id, ())
        _reject_if_in_use({app_id: [key for key in referrers if not key.endswith(own_suffix)]})
        claims = [*filter(claim_of_key, referrers)]
        live = [key for key in claims if is_live(desired.record(key))]
        if len(live) > _MAX_DELETED_CLAIMS:
            raise ApiError(
                409,
                "too_many_records",
                f"app {app_id} has {len(live):,} domains, but at most {_MAX_DELETED_CLAIMS} can be "
                "deleted with it; delete some domains first, or retire the app",
            )
        # The domain watcher invalidates the released claims that do not fit.
        fitting = islice(dict.fromkeys((*live, *claims)), _MAX_DELETED_CLAIMS)
        parts = desired.find_keys(RULE_PARTS, BY_APP, app_id)
        keys = (*fitting, *parts, rules_key(app_id), target_key(app_id))
        return desired.effective_change(dict.fromkeys(keys))


def _reject_if_in_use(referrers: Mapping[str, Sequence[str]]) -> None:
    uses = [(app_id, describe_key(key)) for app_id, keys in referrers.items() for key in keys]
    if uses:
        summary = "; ".join(
            f"app {app_id} is needed by {user}" for app_id, user in uses[:_MAX_USES_IN_MESSAGE]
        )
        more = (
            f"; and {len(uses) - _MAX_USES_IN_MESSAGE} more"
            if len(uses) > _MAX_USES_IN_MESSAGE
            else ""
        )
        listed = [{"app_id": app_id, "by": user} for app_id, user in uses[:_MAX_USES_IN_DETAILS]]
        message = f"{summary}{more}; delete or update those records too"
        raise ApiError(409, "in_use", message, extra_fields={"uses": listed})


def referrers_of(desired: ConfigState, app_ids: Iterable[str]) -> dict[str, list[str]]:
    """Return the keys of the records that reference each of the given apps, if any."""
    referrers = {}
    for app_id in app_ids:
        candidates = {
            app_key(app_id),
            rules_key(app_id),
            *desired.find_keys(DOMAINS, BY_APP, app_id),
            *(desired.index(SENDERS).get(app_id) or ()),
        }
        if keys := [key for key in candidates if app_id in referenced_apps(desired, key)]:
            referrers[app_id] = sorted(keys)
    return referrers
