"""Writes a traffic split into a rules document. Does no I/O."""

import copy
import re
from collections import Counter
from collections.abc import Mapping
from itertools import count
from typing import Any, Final

from pydantic import Field

from smartgw.control.api.models import Model
from smartgw.features.apps.splits import WHOLE, RouteShares

_DEFAULT_ROUTE: Final = "all"
"""The route that an app without routes gets, to hold its split."""
_MAX_NAME_LENGTH: Final = 24
_PARTS_PER_PERCENT: Final = WHOLE // 100
_INVALID_SHARES: Final = "the shares must be between 0 and 100, and add up to at most 100%"


class SplitEdit(Model):
    """New shares for a route, in percent. The route's first upstream gets what the others leave."""

    route: str | None = Field(
        default=None, examples=["beta"], description="Null if the app has no routes."
    )
    shares: dict[str, float] = Field(
        default={},
        examples=[{"v2": 25}],
        description="The shares of the route's other upstreams. An omitted one keeps its share.",
    )
    version: str = Field(
        default="", examples=["3.*"], description="Adds an upstream for hosts of this version."
    )
    version_share: float = Field(default=0, examples=[5], description="The share of `version`.")


class BadSplit(ValueError):
    """An edit that cannot be applied. `pointer` is the field of `SplitEdit` to correct."""

    def __init__(self, message: str, pointer: str = "/shares") -> None:
        super().__init__(message)
        self.pointer = pointer


def with_split(
    document: Mapping[str, Any], current: RouteShares, edit: SplitEdit
) -> dict[str, Any]:
    """Return a copy of the rules with new shares for the route of `current`. Raises BadSplit."""
    first, *others = current.shares
    if unknown := edit.shares.keys() - {share.upstream for share in others}:
        raise BadSplit(f"{min(unknown)} is not one of the route's upstreams after the first")
    if edit.version_share and not edit.version:
        raise BadSplit("the new share needs a version", pointer="/version")
    if not all(0 <= percent <= 100 for percent in (*edit.shares.values(), edit.version_share)):
        raise BadSplit(_INVALID_SHARES)

    edited = copy.deepcopy(dict(document))
    parts = Counter({first.upstream: 0})
    for share in others:
        parts[share.upstream] = _parts(edit.shares.get(share.upstream, share.percent))
    if edit.version:
        upstream = _add_upstream(edited.setdefault("upstreams", {}), edit.version)
        parts[upstream] += _parts(edit.version_share)
    if parts.total() > WHOLE:
        raise BadSplit(_INVALID_SHARES)
    parts[first.upstream] += WHOLE - parts.total()

    edited["routes"] = edited.get("routes") or [{"name": _DEFAULT_ROUTE}]
    name = current.route or _DEFAULT_ROUTE
    route = next(route for route in edited["routes"] if route["name"] == name)
    route["to"] = first.upstream if len(parts) == 1 else _weights(parts)
    return edited


def _parts(percent: float) -> int:
    return round(percent * _PARTS_PER_PERCENT)


def _weights(parts: Mapping[str, int]) -> dict[str, int]:
    """Return integer weights, which are percentages unless a share has a fraction."""
    has_fractions = any(part % _PARTS_PER_PERCENT for part in parts.values())
    unit = 1 if has_fractions else _PARTS_PER_PERCENT
    return {upstream: part // unit for upstream, part in parts.items()}


def _add_upstream(upstreams: dict[str, Any], version: str) -> str:
    """Add an upstream that selects a version, unless there already is one. Returns its name."""
    wanted = {"hosts": {"version": version}}
    for name, upstream in upstreams.items():
        if upstream == wanted:
            return name
    words = "-".join(re.findall(r"[a-z0-9]+", version.lower()))
    base = f"v{words.removeprefix('v')}"[:_MAX_NAME_LENGTH].removesuffix("-")
    candidates = (f"{base}-{number}" if number > 1 else base for number in count(1))
    name = next(name for name in candidates if name not in upstreams)
    upstreams[name] = wanted
    return name
