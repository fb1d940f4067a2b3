"""What a rollout keeps closed when it is rolled back automatically. Does no I/O."""

import json

from smartgw.features.apps.combined_rules import Json, dump
from smartgw.features.apps.exposure import DEFAULT_ROUTE
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import get_rules
from smartgw.features.apps.records import Policy, RulesHead
from smartgw.features.apps.references import plugin_owners
from smartgw.features.apps.rule_parts import rules_records
from smartgw.routing.rules.reader import MAX_PRIORITY
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.going_back import go_back
from smartgw.state.kinds import Record


def guards_to_keep(desired: ConfigState, staged: StateChange) -> StateChange:
    """Return the change that keeps the guards of a failed rollout, and drops everything else."""
    after, _ = desired.with_change(staged)
    after, _ = after.with_change(_without_failing_plugins(after, staged))
    change, _ = go_back(after, {key: desired.record(key) for key in staged})
    return desired.effective_change(change)


def _without_failing_plugins(state: ConfigState, staged: StateChange) -> StateChange:
    change: dict[str, Record | None] = {}
    for key, record in staged.items():
        if isinstance(record, Policy):
            change[key] = Policy(record.tenant, record.name, _without_failing(record.content))
        elif isinstance(record, RulesHead) and (document := get_rules(state, record.app_id)):
            change |= rules_records(state, record.app_id, _without_failing(document))
    return change


def _without_failing(document: bytes) -> bytes:
    rules = json.loads(document)
    for owner in plugin_owners(rules):
        owner["plugins"] = [entry for entry in owner["plugins"] if not _may_fail(entry)]
    # A request without a route is an error too, so the lack of a route does not count as a guard.
    routes = readable_rules(document).routes
    if routes and all(DEFAULT_ROUTE.matches[0] not in route.matches for route in routes):
        rules["routes"].append({"name": "unrouted-requests", "priority": -MAX_PRIORITY})
    return dump(rules)


def _may_fail(entry: Json) -> bool:
    """Return whether a plugin can cause server errors, which are what rolls a rollout back.

    Keeping it would turn the failure of a few callers into an outage for all of them.
    """
    sends_error = "respond" in entry and entry["respond"].get("status", 503) >= 500
    return sends_error or "python" in entry or "forward_auth" in entry
