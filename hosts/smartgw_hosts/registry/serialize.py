"""Converts the state of discovery to JSON and back, for recordings (1.9)."""

from dataclasses import fields
from functools import partial
from typing import Any, TypeVar

from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import Description
from smartgw_hosts.registry.records import HostRecord, HostState, KnownHost

_MEMBERS = {
    kind: tuple(field.name for field in fields(kind))
    for kind in (HostRecord, Description, Enrollment)
}
_NEVER = float("-inf")

T = TypeVar("T", HostRecord, Description, Enrollment)


def plain(value: object) -> object:
    """Convert a value for the JSON encoder. The functions below convert it back."""
    if isinstance(value, PublicKey):
        return value.text
    if isinstance(value, KnownHost):
        return [value.host_id, value.boot, value.description]
    if isinstance(value, HostRecord | Description | Enrollment):
        return [getattr(value, name) for name in _MEMBERS[type(value)]]
    raise TypeError(f"{type(value).__name__} is not recorded")


def _of(kind: type[T], value: Any) -> T:
    """Return `value` as `kind`, converting it if it comes from JSON."""
    if isinstance(value, kind):
        return value
    members = dict(zip(_MEMBERS[kind], value, strict=True))
    members["key"] = PublicKey.parse(members["key"])
    members["apps"] = tuple(members["apps"])
    if kind is HostRecord:
        members["refused_apps"] = tuple((app, reason) for app, reason in members["refused_apps"])
        members["state"] = HostState(members["state"])
        members["granted"] = tuple(members["granted"])
    return kind(**members)


record_of = partial(_of, HostRecord)
description_of = partial(_of, Description)
enrollment_of = partial(_of, Enrollment)


def known_of(value: Any) -> KnownHost:
    """Return a `KnownHost`, converting it if it comes from JSON."""
    if isinstance(value, KnownHost):
        return value
    host_id, boot, described = value
    return KnownHost(host_id, boot, description_of(described))


def finite(time: float) -> float | None:
    """Encode a time for JSON, using None for -inf, which JSON cannot represent."""
    return None if time == _NEVER else time


def time_of(value: float | None) -> float:
    """Decode a time that was encoded by `encode_time`."""
    return _NEVER if value is None else value
