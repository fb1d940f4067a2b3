"""Decides which changed settings a reload applies (contract 11.1)."""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

from smartgw.base.telemetry.problem import PartFault
from smartgw.control.health.problems import CONFIG_REJECTED, RESTART_NEEDED

FIXED = (
    ("cluster",),
    ("gateway",),
    ("listen",),
    ("bus",),
    ("trust", "mode"),
    ("discovery",),
    ("state",),
    ("apps",),
    ("identity",),
    ("vault",),
    ("rates", "window"),
    ("rates", "callers"),
    ("store",),
    ("dns",),
    ("domains",),
    ("log", "access"),
    ("log", "audit"),
    ("traces",),
    ("processes", "workers"),
    ("processes", "handover"),
)
"""Settings that sockets, ids, the bus or the pool were made with."""

Values = Mapping[str, Any]


def merge(current: Values, wanted: Values) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Return the new settings, and the dotted keys of changes that need a restart.

    Both arguments are complete settings as nested dictionaries. The sections in FIXED stay
    unchanged.
    """
    merged: dict[str, Any] = {
        name: dict(value) if isinstance(value, Mapping) else value for name, value in wanted.items()
    }
    kept: list[str] = []
    for name, *rest in FIXED:
        if not rest:
            if merged[name] != current[name]:
                kept.extend(_changed(name, current[name], merged[name]))
                merged[name] = current[name]
        elif merged[name][rest[0]] != current[name][rest[0]]:
            kept.append(f"{name}.{rest[0]}")
            merged[name][rest[0]] = current[name][rest[0]]
    return merged, tuple(kept)


def _changed(name: str, current: Any, wanted: Any) -> list[str]:
    if not isinstance(current, Mapping):
        return [name]
    return [f"{name}.{key}" for key in current if current[key] != wanted.get(key)]


class Reloads:
    """The result of the last reload. `loaded_at` is in Unix seconds."""

    def __init__(self, loaded_at: float) -> None:
        self._loaded_at = loaded_at
        self._rejected = ""
        self._kept: tuple[str, ...] = ()

    def accept(self, kept: tuple[str, ...], now: float) -> None:
        """Record that a configuration is in force, but for the settings in `kept`."""
        self._loaded_at = now
        self._rejected = ""
        self._kept = kept

    def reject(self, why: str) -> None:
        """Record that a configuration is invalid. `why` has a line for each error."""
        self._rejected = why

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now."""
        if self._rejected:
            first, *more = self._rejected.splitlines()
            why = f"{first} (and {len(more)} more)" if more else first
            loaded = f"{datetime.fromtimestamp(self._loaded_at, UTC):%Y-%m-%d %H:%M} UTC"
            yield PartFault(CONFIG_REJECTED, {"loaded": loaded, "why": why})
        elif self._kept:
            yield PartFault(RESTART_NEEDED, {"settings": ", ".join(self._kept)})
