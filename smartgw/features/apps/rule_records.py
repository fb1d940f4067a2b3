"""Splits the rules of apps into records for the store (contract 15.1).

Small rules are one record, the head. Large ones have parts, which the head lists. Parts are never
overwritten, so one write of the head puts a change in force.
"""

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from smartgw.features.dns.records import MOST_CONTENT, content_of, part_names
from smartgw_hosts.protocol.ids import check_app_id
from smartgw_hosts.protocol.strict_json import check_members

RULES: Final = "rules"
RULE_PARTS: Final = "ruleparts"
PLATFORM: Final = ""
"""In place of an app id: the plugins for all apps (contract 15.13)."""
MAX_PARTS: Final = 7
"""Enough for 256 KiB, with the head."""

_PLATFORM_KEY: Final = "platform"
"""No id in hex is written so."""
_HEAD_MEMBERS = frozenset(("v", "app_id", "content", "parts"))
_PART_MEMBERS = frozenset(("v", "app_id", "part", "content"))


@dataclass(frozen=True, slots=True)
class RulesHead:
    """The rules of an app, as canonical JSON.

    Attributes:
        content: the first octets, mostly all.
        parts: the names of the parts with the rest, in order.
    """

    app_id: str
    content: bytes
    parts: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RulesPart:
    """A part of the rules of an app."""

    app_id: str
    name: str
    content: bytes


def rules_key(app_id: str) -> str:
    """Return the key of the rules of an app."""
    return f"{RULES}.{_coded(app_id)}"


def rules_part_key(app_id: str, name: str) -> str:
    """Return the key of a part."""
    return f"{RULE_PARTS}.{_coded(app_id)}.{name}"


def ruled_app(key: str) -> str | None:
    """Return the app of rules by their key, or None for another record."""
    kind, _, rest = key.partition(".")
    if kind != RULES:
        return None
    try:
        return PLATFORM if rest == _PLATFORM_KEY else bytes.fromhex(rest).decode()
    except ValueError:
        return None


def cut(document: bytes) -> list[bytes]:
    """Split rules into pieces that fit into a record each."""
    return [document[at : at + MOST_CONTENT] for at in range(0, len(document), MOST_CONTENT)]


def rules_members(record: RulesHead | RulesPart) -> dict[str, Any]:
    """Return the stored members of a record, without the version."""
    members = {"app_id": record.app_id, "content": base64.b64encode(record.content).decode()}
    if isinstance(record, RulesHead):
        return {**members, "parts": record.parts}
    return {**members, "part": record.name}


def rules_of(members: Mapping[str, Any]) -> RulesHead:
    """Parse the stored members of a head. Raises ValueError."""
    check_members(members, _HEAD_MEMBERS)
    parts = part_names(members["parts"])
    if len(parts) > MAX_PARTS:
        raise ValueError(f"parts: must be {MAX_PARTS} at most")
    return RulesHead(_app_id(members), content_of(members), parts)


def rules_part_of(members: Mapping[str, Any]) -> RulesPart:
    """Parse the stored members of a part. Raises ValueError."""
    check_members(members, _PART_MEMBERS)
    name, *_ = part_names([members["part"]])
    return RulesPart(_app_id(members), name, content_of(members))


def _app_id(members: Mapping[str, Any]) -> str:
    app_id = members["app_id"]
    return PLATFORM if app_id == PLATFORM else check_app_id(app_id)


def _coded(app_id: str) -> str:
    return app_id.encode().hex() or _PLATFORM_KEY


def upstream_apps(document: bytes | None) -> dict[str, str]:
    """Return the other apps that rules name, by the name of their upstream."""
    if not document or b'"app"' not in document:
        return {}
    try:
        upstreams = json.loads(document)["upstreams"].items()
        return {name: str(one["app"]) for name, one in upstreams if one.get("app")}
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError):
        return {}
