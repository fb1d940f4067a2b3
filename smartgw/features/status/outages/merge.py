"""Merges the histories of all gateways, so that each outage appears once."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from smartgw.features.status.outages.records import (
    SEVERITY,
    SUSPENSIONS,
    GatewayHistory,
    Outage,
)

_SKEW_SECONDS: Final = 2.0
"""Two gateways notice the same change at slightly different times."""
_OTHERS_RAN: Final = "Other gateways kept running, so only the clients of this one were affected."


class Merged(NamedTuple):
    """An outage, and the gateways that saw it or that were down."""

    outage: Outage
    gateways: Sequence[str]


class _Sighting(NamedTuple):
    gateway: str
    outage: Outage


def merge(histories: Mapping[str, GatewayHistory], missing: Collection[str] = ()) -> list[Merged]:
    """Return the outages of all gateways, newest first.

    Args:
        missing: The gateways that did not answer.
    """
    by_subject: defaultdict[tuple[object, ...], list[_Sighting]] = defaultdict(list)
    downtimes = []
    for gateway, history in histories.items():
        for outage in history.outages:
            if outage.app_id:
                subject = outage.app_id, outage.name, outage.tenant, outage.reason in SUSPENSIONS
                by_subject[subject].append(_Sighting(gateway, outage))
            elif outage.name == gateway or not _knows_better(histories.get(outage.name), outage):
                downtimes.append(_Sighting(outage.name, outage))
    merged = [_join(group) for seen in by_subject.values() for group in _overlapping(seen)]
    for group in _overlapping(downtimes):
        start = group[0].outage.start
        existing = [name for name, item in histories.items() if item.recorded_since <= start]
        merged.append(_join_downtimes(group, {*existing, *missing}))
    return sorted(merged, key=lambda item: item.outage.start, reverse=True)


def _knows_better(own: GatewayHistory | None, outage: Outage) -> bool:
    """Return whether a gateway's own history covers a time in which another one missed it."""
    return own is not None and own.recorded_since <= outage.start


def _end(outage: Outage) -> float:
    return math.inf if outage.end is None else outage.end


def _overlapping(sightings: Iterable[_Sighting]) -> Iterator[list[_Sighting]]:
    group: list[_Sighting] = []
    end = -math.inf
    for sighting in sorted(sightings, key=lambda item: (item.outage.start, item.gateway)):
        is_new_gateway = all(sighting.gateway != other.gateway for other in group)
        if group and sighting.outage.start >= end + (_SKEW_SECONDS if is_new_gateway else 0):
            yield group
            group = []
        group.append(sighting)
        end = max(end, _end(sighting.outage))
    if group:
        yield group


def _join(group: Sequence[_Sighting]) -> Merged:
    outages = [sighting.outage for sighting in group]
    outage = outages[0]._replace(
        end=max(outages, key=_end).end,
        state=max((item.state for item in outages), key=SEVERITY.index),
        failed=sum(item.failed for item in outages),
    )
    return Merged(outage, sorted({sighting.gateway for sighting in group}))


def _join_downtimes(group: Sequence[_Sighting], gateways: set[str]) -> Merged:
    """Join overlapping downtimes. Apps were down only if all gateways were at the same time."""
    outage, names = _join(group)
    for _, latest in group:
        down = {name for name, item in group if item.start <= latest.start <= _end(item)}
        if down >= gateways:
            return Merged(outage, names)
    message = f"{outage.message} {_OTHERS_RAN}"
    return Merged(outage._replace(state="degraded", message=message), names)
