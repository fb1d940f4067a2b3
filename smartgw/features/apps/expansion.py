"""Replaces the policy names in a rules document with the plugins of those policies.

Workers receive only the result, so a policy costs a request no more than its plugins do.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any, Final

from smartgw.features.apps.parsed import DocumentCache
from smartgw.features.apps.records import injects_secrets
from smartgw.features.apps.references import (
    MALFORMED,
    may_name_policies,
    plugin_owners,
    policy_names,
)
from smartgw.routing.rules.plugin_entry import POLICY
from smartgw.routing.rules.reader import MAX_BYTES, MAX_PLUGINS

_EXPANDED: Final = DocumentCache[bytes](1 << 20)
"""The apps that share a policy mostly expand to the same document."""


class UnusablePolicy(Exception):
    """An app's policies cannot be applied. The message is a lowercase clause that says why."""


class MissingPolicy(UnusablePolicy):
    """A policy does not exist, or this version cannot read it."""

    def __init__(self, name: str) -> None:
        super().__init__(f"policy {name} does not exist")
        self.name = name


class LeakingPolicy(UnusablePolicy):
    """A policy would disclose secrets or be skipped. The message includes the fix."""


def expand(
    document: bytes | None, app_policy: str | None, content_of: Callable[[str], bytes | None]
) -> bytes | None:
    """Return a rules document without policy names.

    Args:
        document: The stored rules: None if there are none, and empty if they are unreadable.
        app_policy: The policy of the whole app, which runs before the app's own plugins.
        content_of: Returns the `Policy.content` for a name, or None.

    Raises:
        UnusablePolicy: A policy is missing, or the result exceeds the limits of rules.
    """
    if document == b"" or (app_policy is None and not may_name_policies(document)):
        return document
    document = document or b"{}"
    names = sorted(map(str, filter(None, {app_policy, *policy_names(document)})))
    contents = {name: content_of(name) for name in names}
    inputs = [document, (app_policy or "").encode(), *(contents[name] or b"" for name in names)]
    return _EXPANDED.get(inputs, lambda: _expand(document, app_policy, contents), len)


def _expand(document: bytes, app_policy: str | None, contents: Mapping[str, bytes | None]) -> bytes:
    size = len(document)

    def plugins_of(name: str) -> list[Any]:
        nonlocal size
        if (content := contents.get(name)) is None:
            raise MissingPolicy(name)
        size += len(content)
        if size > MAX_BYTES:
            raise UnusablePolicy(f"policy {name} makes the rules larger than {MAX_BYTES:,} bytes")
        plugins = list(json.loads(content)["plugins"])
        for entry in plugins:
            if "sign_in" in entry:
                # The apps of a policy share their visitors' sessions, so workers need its name.
                entry["sign_in"][POLICY] = name
        return plugins

    try:
        rules = json.loads(document)
        shared = [] if app_policy is None else plugins_of(app_policy)
        rules.setdefault("plugins", [])
        for name in _policies_of_paths(rules, app_policy):
            if injects_secrets(plugins_of(name)):
                raise LeakingPolicy(
                    f"policy {name} would pass secrets to a container that chose it; "
                    "put them in another policy"
                )
        for owner in plugin_owners(rules):
            plugins = shared if owner is rules else []
            for entry in owner["plugins"]:
                if POLICY not in entry:
                    plugins.append(entry)
                elif entry[POLICY] != app_policy:  # otherwise, it has already run
                    plugins += plugins_of(entry[POLICY])
            if len(plugins) > MAX_PLUGINS:
                raise UnusablePolicy(f"policies make a list longer than {MAX_PLUGINS} plugins")
            owner["plugins"] = plugins
        return json.dumps(rules, separators=(",", ":"), ensure_ascii=False).encode()
    except MALFORMED:
        raise UnusablePolicy("the rules or one of their policies cannot be read") from None


def _policies_of_paths(rules: dict[str, Any], app_policy: str | None) -> set[str]:
    """Return the policies that containers require of routes. Raises LeakingPolicy."""
    upstreams = rules.get("upstreams") or {}
    required = set()
    for route in rules.get("routes") or ():
        targets = route.get("to") or ()
        for target in [targets] if isinstance(targets, str) else targets:
            name = (upstreams.get(target, {}).get("hosts") or {}).get(POLICY)
            if not name or name == app_policy:
                continue
            if {POLICY: name} not in (*rules["plugins"], *route.get("plugins", ())):
                raise LeakingPolicy(
                    f"the containers of upstream {target} require policy {name}; "
                    f"add it to the plugins of route {route['name']}"
                )
            required.add(name)
    return required
