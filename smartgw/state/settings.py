"""The record that holds the settings that all gateways share."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from smartgw.base.codec import NewerVersion
from smartgw.base.secrets import find_secret_references, secret_key
from smartgw.settings.guards import reopening_settings
from smartgw.settings.scope import flatten
from smartgw.state.config_state import ConfigState, GoingBack, Kept, LinkedKind
from smartgw.state.effects import Effect

SETTINGS: Final = "settings"
SETTINGS_KEY: Final = "settings.shared"


@dataclass(frozen=True, slots=True)
class SharedSettings:
    """The shared settings that were set explicitly. `text` is `values` as canonical JSON."""

    text: str = "{}"

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> SharedSettings:
        """Build the record from nested tables or dotted keys. A value of None is left out."""
        present = {key: value for key, value in flatten(values).items() if value is not None}
        return cls(json.dumps(present, sort_keys=True, separators=(",", ":")))

    @property
    def values(self) -> dict[str, Any]:
        """A copy of the values, by dotted key."""
        return dict(json.loads(self.text))

    @property
    def secret_keys(self) -> set[str]:
        """The keys of the platform secrets that the values refer to."""
        return {secret_key(None, name) for name in find_secret_references(self.text.encode())}

    def updated(self, values: Mapping[str, Any]) -> SharedSettings:
        """Return a copy with some values replaced. None restores a setting's default."""
        return self.of(self.values | flatten(values))


def stored_settings(state: ConfigState) -> SharedSettings:
    """Return the shared settings in a state. They are empty if there is no readable record."""
    return state.get(SETTINGS_KEY, SharedSettings) or SharedSettings()


def stored_base_domains(state: ConfigState) -> list[str]:
    """Return the setting `base_domains` in a state, or an empty list if it is not a list."""
    domains = stored_settings(state).values.get("base_domains")
    return domains if isinstance(domains, list) else []


def _read(fields: Mapping[str, Any]) -> SharedSettings:
    if fields.keys() - {"v", "values"}:
        raise NewerVersion("unknown field next to values")
    # The values are validated when they are applied, so that a bad one can be shown and repaired.
    if not isinstance(fields.get("values"), dict):
        raise ValueError("values: must be an object")
    return SharedSettings.of(fields["values"])


def _effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    remaining = stored_base_domains(after)
    for domain in stored_base_domains(before):
        if domain not in remaining:
            yield Effect(key, "removed", f"apps lose their hostnames under {domain}")


def _keep_closed(back: GoingBack, key: str) -> Iterator[Kept]:
    older, newest = stored_settings(back.older), stored_settings(back.newest).values
    if names := reopening_settings(older.values, newest):
        settings = older.updated({name: newest.get(name) for name in names})
        yield Kept(key, f"the settings keep the current {', '.join(names)}", {key: settings})


SETTINGS_KIND: Final = LinkedKind(
    prefix=SETTINGS,
    model=SharedSettings,
    key=lambda _: SETTINGS_KEY,
    read=_read,
    write=lambda record: {"values": record.values},
    describe=lambda _: "the shared settings",
    path=lambda _: SETTINGS,
    # The checks of a write also depend on the secrets and the global plugins.
    is_exclusive=lambda *_: True,
    effects=_effects,
    keep_closed=_keep_closed,
    history="kept",
)
