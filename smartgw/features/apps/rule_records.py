"""Splits the rules of apps into records for the store (contract 15.1).

Small rules are one record, the head. Large ones have parts, which the head lists. Parts are never
overwritten, so one write of the head puts a change in force.
"""

import json
from dataclasses import dataclass
from typing import Annotated, Final, Literal

from pydantic import Field

from smartgw.base.codec import Alias, Codec
from smartgw.control.api.fields import AppId
from smartgw.features.dns.records import MOST_CONTENT, PartContent, PartName, PartNames

RULES: Final = "rules"
RULE_PARTS: Final = "ruleparts"
PLATFORM: Final = ""
"""In place of an app id: the plugins for all apps (contract 15.13)."""
MAX_PARTS: Final = 7
"""Enough for 256 KiB, with the head."""

_PLATFORM_KEY: Final = "platform"
"""No id in hex is written so."""
_AppOrPlatform = AppId | Literal[""]


@dataclass(frozen=True, slots=True)
class RulesHead:
    """The rules of an app, as canonical JSON.

    Attributes:
        content: the first octets, mostly all.
        parts: the names of the parts with the rest, in order.
    """

    app_id: _AppOrPlatform
    content: PartContent
    parts: Annotated[PartNames, Field(max_length=MAX_PARTS)] = ()


@dataclass(frozen=True, slots=True)
class RulesPart:
    """A part of the rules of an app."""

    app_id: _AppOrPlatform
    name: Annotated[PartName, Alias("part")]
    content: PartContent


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


RULES_CODEC: Final = Codec(RulesHead)
RULES_PART_CODEC: Final = Codec(RulesPart, first=("app_id", "content"))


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
