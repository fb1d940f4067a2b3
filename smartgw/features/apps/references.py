"""Finds the names that a stored rules document refers to: policies, apps, files and servers.

These lookups read the JSON and say nothing about what the rules mean; `parsed.py` does that. Every
gateway needs them on its event loop for each record that it loads, also for rules that it cannot
parse. Malformed rules refer to nothing, because they reject all requests.
"""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from smartgw.routing.rules.plugin_entry import POLICY
from smartgw.state.kinds import HasFile

MALFORMED: Final = (AttributeError, KeyError, RecursionError, TypeError, ValueError)
"""What reading a document of the wrong shape can raise."""
_POLICY_REFERENCE: Final = re.compile(rb'[{,]"policy":"')
_HOST: Final = re.compile(r"://\[?((?<=\[)[^\]]*|[^/:]*)")


def may_name_policies(document: bytes | None) -> bool:
    """Return False if a compact JSON document certainly names no policy, without parsing it."""
    if document is None or b'"policy"' not in document:
        return False
    return _POLICY_REFERENCE.search(document) is not None


def policy_names(document: bytes | None) -> set[str]:
    """Return the policies that the plugin lists of a rules document name."""
    if document is None or not may_name_policies(document):
        return set()
    try:
        return {entry[POLICY] for entry in _plugin_entries(document) if POLICY in entry}
    except MALFORMED:
        return set()


def upstream_apps(document: bytes | None) -> dict[str, str]:
    """Return the apps that a rules document uses as upstreams, keyed by upstream name."""
    if not document or b'"app"' not in document:
        return {}
    try:
        upstreams = json.loads(document)["upstreams"].items()
        return {name: str(upstream["app"]) for name, upstream in upstreams if upstream.get("app")}
    except MALFORMED:
        return {}


def missing_file_in(document: bytes | None, has_file: HasFile) -> str | None:
    """Return a Python plugin file that rules or a policy need but this gateway lacks, or None."""
    if not document or b'"python"' not in document:
        return None
    try:
        entries = _plugin_entries(document)
        files = [str(entry["python"]["file"]) for entry in entries if "python" in entry]
    except MALFORMED:
        return None
    return next((file for file in files if not has_file(file)), None)


def restricted_hosts(document: bytes | None) -> set[str]:
    """Return the names and IP addresses in a document's `restricted_urls`."""
    if not document or b'"restricted_urls"' not in document:
        return set()
    try:
        return hosts_of(json.loads(document).get("restricted_urls") or ())
    except MALFORMED:
        return set()


def hosts_of(urls: Iterable[str]) -> set[str]:
    """Return the names and IP addresses in URLs, in the form that the dialer looks up."""
    return {match[1].lower().rstrip(".") for match in map(_HOST.search, urls) if match}


def plugin_owners(rules: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the parts of a document that have a plugin list."""
    return (owner for owner in (rules, *(rules.get("routes") or ())) if "plugins" in owner)


def _plugin_entries(document: bytes) -> Iterator[dict[str, Any]]:
    return (entry for owner in plugin_owners(json.loads(document)) for entry in owner["plugins"])
