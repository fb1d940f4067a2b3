"""Keeps the URLs that a token for given apps adds to rules away from private networks.

Only the address that is dialed shows whether a URL is private, so a write cannot simply be checked.
Instead, the rules list such URLs in `restricted_urls`, which also survives rollbacks and exports.
"""

import json
import re
from collections.abc import Mapping
from typing import Any, Final

FIELD: Final = "restricted_urls"
_HOST: Final = re.compile(r"://\[?((?<=\[)[^\]]*|[^/:]*)")


def added_urls(old: bytes | None, new: Mapping[str, Any]) -> set[str]:
    """Return the unrestricted URLs that valid rules add."""
    return {url for _, url in _unrestricted(new) - _unrestricted(json.loads(old or b"{}"))}


def restricted_hosts(document: bytes | None) -> set[str]:
    """Return the names and IP addresses in a document's `restricted_urls`."""
    if not document or FIELD.encode() not in document:
        return set()
    try:
        matches = map(_HOST.search, json.loads(document).get(FIELD) or ())
        return {match[1].lower().rstrip(".") for match in matches if match}
    except (AttributeError, RecursionError, TypeError, ValueError):
        return set()  # malformed rules reject all requests anyway


def _unrestricted(rules: Mapping[str, Any]) -> set[tuple[str, str]]:
    """Return each URL with its use, because an upstream exposes more than a login service."""
    upstreams = (rules.get("upstreams") or {}).values()
    uses = {("upstream", url) for upstream in upstreams for url in upstream.get("urls") or ()}
    for owner in (rules, *(rules.get("routes") or ())):
        logins = (entry.get("forward_auth") for entry in owner.get("plugins") or ())
        uses.update(("login", login["url"]) for login in logins if login)
    restricted = set(rules.get(FIELD) or ())
    return {use for use in uses if use[1] not in restricted}
