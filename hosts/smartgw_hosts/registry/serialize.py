"""Converts the state of discovery to JSON and back, for recordings (1.9)."""

from dataclasses import fields
from functools import partial
from typing import Any, TypeVar

from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.messages import Description
from smartgw_hosts.registry.records import HostRecord, HostState, KnownHost

_FIELD_NAMES = {
    kind: tuple(field.name for field in fields(kind))
    for kind in (HostRecord, Description, Enrollment)
}
_NEVER = float("-inf")

T = TypeVar("T", HostRecord, Description, Enrollment)


def to_jsonable(value: object) -> object:
    """Convert a value for the JSON encoder. The functions below convert it back."""
    if isinstance(value, PublicKey):
        return value.text
    if isinstance(value, KnownHost):
        return [value.host_id, value.boot, value.description]
    if isinstance(value, HostRecord | Description | Enrollment):
        return [getattr(value, name) for name in _FIELD_NAMES[type(value)]]
    raise TypeError(f"{type(value).__name__} is not recorded")


def _from_json(kind: type[T], value: Any) -> T:
    """Return `value` as `kind`, converting it if it comes from JSON."""
    if isinstance(value, kind):
        return value
    values = dict(zip(_FIELD_NAMES[kind], value, strict=True))
    values["key"] = PublicKey.parse(values["key"])
    values["apps"] = tuple(values["apps"])
    if kind is HostRecord:
        values["refused_apps"] = tuple((app, reason) for app, reason in values["refused_apps"])
        values["state"] = HostState(values["state"])
        values["granted"] = tuple(values["granted"])
    return kind(**values)


record_from_json = partial(_from_json, HostRecord)
description_from_json = partial(_from_json, Description)
enrollment_from_json = partial(_from_json, Enrollment)


def known_host_from_json(value: Any) -> KnownHost:
    """Return a `KnownHost`, converting it if it comes from JSON."""
    if isinstance(value, KnownHost):
        return value
    host_id, boot, description = value
    return KnownHost(host_id, boot, description_from_json(description))


def encode_time(time: float) -> float | None:
    """Encode a time for JSON, using None for -inf, which JSON cannot represent."""
    return None if time == _NEVER else time


def decode_time(value: float | None) -> float:
    """Decode a time that was encoded by `encode_time`."""
    return _NEVER if value is None else value
