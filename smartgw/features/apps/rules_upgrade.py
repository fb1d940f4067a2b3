"""Upgrades stored rules that use the former names of plugins and fields.

Rules are stored as they were written, so the shared state, its history, bundles and backups can
still contain the former names. The API accepts only the current ones.
"""

import json
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from smartgw_hosts.protocol.strict_json import parse_object

RENAMED_PLUGINS: Final = {
    "addresses": "ip_filter",
    "body": "body_limit",
    "consumers": "require_caller",
    "limit": "rate_limit",
}
_RENAMED_PLUGIN_FIELDS: Final = {
    "body_limit": {"most": "max_bytes"},
    "forward_auth": {"fields": "copy_headers"},
}
_RENAMED_MATCH_FIELDS: Final = {"hosts": "hostnames"}
_FORMER_NAME: Final = re.compile(
    rb'"(?:(?:addresses|body|consumers|limit)"\s*:\s*\{|(?:hosts|fields)"\s*:\s*\[)'
)


def upgrade_rules(document: bytes) -> bytes:
    """Return a stored rules document with the current names.

    A document that has no former names, or is malformed, is returned unchanged.
    """
    return _upgrade(document) if _FORMER_NAME.search(document) else document


@lru_cache(maxsize=16)
def _upgrade(document: bytes) -> bytes:
    try:
        rules: dict[str, Any] = parse_object(document)
        routes = rules.get("routes", ())
        for route in routes:
            for match in route.get("match", ()):
                _rename_keys(match, _RENAMED_MATCH_FIELDS)
        for scope in (rules, *routes):
            for entry in scope.get("plugins", ()):
                _rename_keys(entry, RENAMED_PLUGINS)
                for plugin, settings in entry.items():
                    _rename_keys(settings, _RENAMED_PLUGIN_FIELDS.get(plugin, {}))
        return json.dumps(rules, separators=(",", ":"), ensure_ascii=False).encode()
    except (AttributeError, RecursionError, TypeError, ValueError):
        return document  # The rules parser reports the error.


def _rename_keys(fields: dict[str, Any], names: Mapping[str, str]) -> None:
    """Rename keys in place and keep their order. Raises ValueError if two keys would collide."""
    renamed = {names.get(key, key): value for key, value in fields.items()}
    if len(renamed) < len(fields):
        raise ValueError("a field is set under both its former and its current name")
    fields.clear()
    fields.update(renamed)
