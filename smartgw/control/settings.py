"""Combines a machine's file with the shared settings."""

import logging
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

from pydantic import BaseModel

from smartgw.base.encryption import reveal
from smartgw.base.hostnames import canonical_hostname
from smartgw.base.reserved_names import Reserved
from smartgw.base.secrets import Secret, secret_key
from smartgw.control.health.problems import CONFIG_REJECTED, RESTART_REQUIRED, SETTING_MISSING
from smartgw.control.sign_in_grants import with_checked_grants
from smartgw.settings.gateway import Settings
from smartgw.settings.guards import safe_fallbacks
from smartgw.settings.keys import load_encryptor
from smartgw.settings.load import (
    SHARED_SOURCE,
    ConfigError,
    ConfigProblem,
    check_shared_key,
    combine,
    explicit_values,
)
from smartgw.settings.model import settings_model
from smartgw.settings.scope import flatten, nest
from smartgw.settings.values import RESTART
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import ChangeRefused
from smartgw.state.problems import CHANGE_NOT_APPLIED
from smartgw.state.service import reserved_names
from smartgw.state.settings import SETTINGS_KEY, SharedSettings, stored_settings
from smartgw.telemetry.problem import Finding
from smartgw_hosts.keyfile import KeyFileError

_STRICTEST: Final[Mapping[str, Any]] = {
    "apps": "registered",
    "rollouts.require_rollout": ["apps", "rules", "plugins"],
    "rollouts.approvals": 10,
}
"""Replaces a policy that cannot be read, because the default or an earlier value may be weaker."""
_log = logging.getLogger(__name__)

_NAME_SETTINGS: Final = frozenset(("base_domains", "hostnames"))


class InvalidSettings(ChangeRefused):
    """A change would store shared settings that this gateway cannot honor."""

    status = 400

    def __init__(self, problems: Iterable[ConfigProblem]) -> None:
        super().__init__("invalid_settings", "\n".join(map(str, problems)))


def updated_settings(state: ConfigState, values: Mapping[str, Any]) -> SharedSettings:
    """Return the stored settings with some values set or unset. Raises ChangeRefused."""
    current = stored_settings(state)
    # A stored key can be removed even if this version does not know it.
    keys = sorted(flatten(values).keys() - current.values.keys())
    if problems := [*filter(None, (check_shared_key(settings_model(), key) for key in keys))]:
        raise InvalidSettings(problems)
    return with_checked_grants(state, current.updated(with_canonical_names(values)))


def with_canonical_names(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings whose hostnames are spelled as they are stored."""
    names = {key: _canonical_names(values[key]) for key in values.keys() & _NAME_SETTINGS}
    return {**values, **names}


def _canonical_names(names: Any) -> Any:
    """Convert a list of hostnames. Validation explains a value that cannot be converted."""
    if isinstance(names, list) and all(isinstance(name, str) for name in names):
        with suppress(ValueError):
            return [canonical_hostname(name) for name in names]
    return names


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
    before = flatten(current.model_dump())
    after = flatten(requested.model_dump())
    fixed = tuple(f"{'.'.join(key)}." for key in restart_only_settings(type(requested)))
    needs_restart = tuple(
        key for key in after if f"{key}.".startswith(fixed) and before[key] != after[key]
    )
    merged = explicit_values(requested) | {key: before[key] for key in needs_restart}
    return requested.model_validate(nest(merged)), needs_restart


class SettingsResolver:
    """Derives the settings that a gateway runs with.

    Attributes:
        machine: The active settings from the machine's file.
        shared: The active shared values by dotted key, or None until the state is known.
        rejected: Why stored values are not active.
    """

    def __init__(self, machine: Settings) -> None:
        self.machine = machine
        self.shared: dict[str, Any] | None = None
        self.rejected: Sequence[ConfigProblem] = ()
        self._active = machine
        self._loaded_at = time.time()
        self._file_errors = ""
        self._needs_restart: tuple[str, ...] = ()

    def accept_file(self, requested: Settings) -> tuple[str, ...]:
        """Adopt a reloaded file, and return the keys of the changes that need a restart."""
        machine, needs_restart = merge(self.machine, requested)
        self.machine = machine
        self._needs_restart = needs_restart
        self._loaded_at = time.time()
        self._file_errors = ""
        return self._needs_restart

    def reject_file(self, errors: str) -> None:
        """Record a failed reload. `errors` contains one error per line."""
        self._file_errors = errors

    def problems_in(self, state: ConfigState) -> Sequence[ConfigProblem]:
        """Return the reasons why this gateway cannot honor the shared settings of a state."""
        if SETTINGS_KEY in state.unreadable:
            fix = "upgrade this gateway, or set all settings again"
            return (ConfigProblem(SHARED_SOURCE, "", None, "the record is unreadable", fix),)
        try:
            combine(self.machine, stored_settings(state).values, partial(self._reveal, state))
        except ConfigError as error:
            return error.problems
        return ()

    def reserved_in(self, state: ConfigState) -> Reserved:
        """Return the names that a state's settings reserve, or the active ones if invalid."""
        values = stored_settings(state).values
        names = {key: values[key] for key in values.keys() & _NAME_SETTINGS}
        try:
            return reserved_names(combine(self.machine, names, partial(self._reveal, state)))
        except ConfigError:
            return reserved_names(self._active)

    def resolve(self, state: ConfigState) -> Settings:
        """Return the settings for a state.

        A value that this gateway cannot honor is replaced by the last good one, unless that
        reopens access, or else by the default. All other values still apply.
        """
        rejected = self.problems_in(state)
        for problem in set(rejected).difference(self.rejected):
            _log.error("%s", problem)
        self.rejected = rejected
        last_good = self.shared or {}
        is_readable = SETTINGS_KEY not in state.unreadable
        values = stored_settings(state).values if is_readable else {**last_good, **_STRICTEST}
        fallbacks = {**safe_fallbacks(last_good, values), **_STRICTEST}
        while True:
            try:
                self._active = combine(self.machine, values, partial(self._last_secret, state))
            except ConfigError as error:
                for key in _keys_to_blame(error.problems[0], values):
                    if key in fallbacks:
                        values[key] = fallbacks.pop(key)
                    else:
                        del values[key]
            else:
                self.shared = values
                return self._active

    def findings(self) -> Iterator[Finding]:
        """Yield findings for the settings that are invalid, missing, or waiting for a restart."""
        if self._file_errors:
            loaded = f"{datetime.fromtimestamp(self._loaded_at, UTC):%Y-%m-%d %H:%M} UTC"
            why = _summarize(self._file_errors.splitlines())
            yield Finding(CONFIG_REJECTED, {"loaded": loaded, "why": why})
        elif self._needs_restart:
            yield Finding(RESTART_REQUIRED, {"settings": ", ".join(self._needs_restart)})
        if self.rejected:
            facts = {
                "why": f"{self.machine.gateway} cannot apply one of the "
                f"{_summarize(self.rejected)}",
                "effect": "This gateway uses the previous value or the default instead. For apps "
                "and rollouts, it uses the strictest value.",
                "next": "Correct the value with smartgw config set, or remove it with smartgw "
                "config unset.",
            }
            yield Finding(CHANGE_NOT_APPLIED, facts)
        elif self.shared is not None and not self._active.base_domains:
            facts = {
                "setting": "base_domains",
                "example": "apps.example.com",
                "effect": "Apps are reachable only at the hostnames that they list.",
            }
            yield Finding(SETTING_MISSING, facts)

    def _reveal(self, state: ConfigState, name: str) -> str:
        secret = state.get(secret_key(None, name), Secret)
        try:
            return reveal(load_encryptor(self.machine), filter(None, (secret,)), name)
        except KeyFileError as error:
            raise LookupError(str(error)) from None

    def _last_secret(self, state: ConfigState, name: str) -> str:
        try:
            return self._reveal(state, name)
        except LookupError:
            return self._active.secret(name)


def _keys_to_blame(problem: ConfigProblem, values: Mapping[str, Any]) -> list[str]:
    """Return the key that a problem is about. For a conflict, return all keys of its table."""
    if problem.key in values:
        return [problem.key]
    table = problem.key.partition(".")[0]
    parents = [key for key in values if problem.key.startswith(f"{key}.")]
    keys = parents or [key for key in values if key.partition(".")[0] == table] or [*values]
    assert keys, "a machine's settings are valid by themselves"
    return keys


def _summarize(errors: Sequence[object]) -> str:
    first, *rest = errors
    return f"{first} (and {len(rest)} more)" if rest else str(first)
