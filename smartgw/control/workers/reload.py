"""Decides which changed settings a reload applies (contract 11.1)."""

from collections.abc import Iterator
from datetime import UTC, datetime
from functools import reduce
from operator import getitem

from pydantic import BaseModel

from smartgw.base.settings.core import Settings
from smartgw.base.settings.values import RESTART
from smartgw.base.telemetry.problem import Finding
from smartgw.control.health.problems import CONFIG_REJECTED, RESTART_REQUIRED


def restart_only_settings(model: type[BaseModel]) -> Iterator[tuple[str, ...]]:
    """Yield the key of each setting or table that is marked `NeedsRestart`."""
    for name, field in model.model_fields.items():
        kind = field.annotation
        if RESTART in field.metadata:
            yield (field.alias or name,)
        elif isinstance(kind, type) and issubclass(kind, BaseModel):
            yield from ((name, *key) for key in restart_only_settings(kind))


def merge(current: Settings, requested: Settings) -> tuple[Settings, tuple[str, ...]]:
    """Return the settings after a reload, and the dotted keys of changes that need a restart."""
    before = current.model_dump()
    merged = requested.model_dump()
    needs_restart: list[str] = []
    for *tables, name in restart_only_settings(type(requested)):
        old = reduce(getitem, tables, before)[name]
        table = reduce(getitem, tables, merged)
        dotted = ".".join((*tables, name))
        if isinstance(old, dict):
            needs_restart += [f"{dotted}.{key}" for key in old if old[key] != table[name][key]]
        elif old != table[name]:
            needs_restart.append(dotted)
        table[name] = old
    return requested.model_validate(merged), tuple(needs_restart)


class ReloadStatus:
    """The result of the last reload. `loaded_at` is in Unix seconds."""

    def __init__(self, loaded_at: float) -> None:
        self._loaded_at = loaded_at
        self._rejected = ""
        self._needs_restart: tuple[str, ...] = ()

    def accept(self, needs_restart: tuple[str, ...], now: float) -> None:
        """Record a successful reload. `needs_restart` lists the settings that were not applied."""
        self._loaded_at = now
        self._rejected = ""
        self._needs_restart = needs_restart

    def reject(self, errors: str) -> None:
        """Record a failed reload. `errors` contains one error per line."""
        self._rejected = errors

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if the last reload failed or requires a restart."""
        if self._rejected:
            first, *rest = self._rejected.splitlines()
            summary = f"{first} (and {len(rest)} more)" if rest else first
            loaded = f"{datetime.fromtimestamp(self._loaded_at, UTC):%Y-%m-%d %H:%M} UTC"
            yield Finding(CONFIG_REJECTED, {"loaded": loaded, "why": summary})
        elif self._needs_restart:
            yield Finding(RESTART_REQUIRED, {"settings": ", ".join(self._needs_restart)})
