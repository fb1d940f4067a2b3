"""What a rollout keeps closed when it fails or is aborted. Does no I/O."""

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


def guards_to_keep(desired: ConfigState, staged: StateChange, *, has_failed: bool) -> StateChange:
    """Return the change that keeps the guards of a rollout, and drops everything else.

    Args:
        has_failed: Also drop what is a likely cause of the failure, and not certainly a guard.
            Keeping it would turn the errors of a few callers into an outage for all of them.
    """
    after, _ = desired.with_change(staged)
    after, _ = after.with_change(_without_errors(after, staged, has_failed))
    change, _ = go_back(after, {key: desired.record(key) for key in staged})
    return desired.effective_change(change)


def _without_errors(state: ConfigState, staged: StateChange, has_failed: bool) -> StateChange:
    change: dict[str, Record | None] = {}
    for key, record in staged.items():
        if isinstance(record, Policy):
            content = _document_without_errors(record.content, has_failed)
            change[key] = Policy(record.tenant, record.name, content)
        elif isinstance(record, RulesHead) and (document := get_rules(state, record.app_id)):
            content = _document_without_errors(document, has_failed)
            change |= rules_records(state, record.app_id, content)
    return change


def _document_without_errors(document: bytes, has_failed: bool) -> bytes:
    rules = json.loads(document)
    for owner in plugin_owners(rules):
        owner["plugins"] = [entry for entry in owner["plugins"] if not _is_error(entry, has_failed)]
    # A request without a route is an error too, unless the routes select clients by address.
    matches = [match for route in readable_rules(document).routes for match in route.matches]
    lacks_route = bool(matches) and DEFAULT_ROUTE.matches[0] not in matches
    if has_failed and lacks_route and not any(match.clients for match in matches):
        rules["routes"].append({"name": "unrouted-requests", "priority": -MAX_PRIORITY})
    return dump(rules)


def _is_error(entry: Json, has_failed: bool) -> bool:
    if "respond" in entry and entry["respond"].get("status", 503) >= 500:
        # A maintenance page that lets some networks through is a guard.
        return has_failed or not entry["respond"].get("except")
    return has_failed and "python" in entry
