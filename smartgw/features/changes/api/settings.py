"""Reads and changes the shared settings, and checks every write to them."""

from collections.abc import Mapping
from typing import Any, Final, Literal

from pydantic import Field

from smartgw.base.permissions import Permission
from smartgw.base.secrets import SECRETS
from smartgw.control.api.models import Model
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, ResponseSpec, endpoint
from smartgw.control.api.responses import BadBody, newer_version, unavailable
from smartgw.control.context import Context
from smartgw.control.settings import (
    InvalidSettings,
    SettingsResolver,
    updated_settings,
    with_canonical_names,
)
from smartgw.features.apps.queries import name_holder, secret_keys_of
from smartgw.features.apps.records import PLATFORM, rules_key
from smartgw.features.changes.api.document import Note
from smartgw.features.tenants.grants import NotAllowed
from smartgw.settings.load import explicit_values
from smartgw.settings.scope import ValueType, flatten, setting_scopes, value_type
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import (
    ChangeRefused,
    Conflict,
    Intent,
    StateStore,
)
from smartgw.state.kinds import UnreadableRecord, decode, encode, kind_of
from smartgw.state.settings import SETTINGS_KEY, stored_settings

_PATH: Final = "/api/v3/settings"


def check_settings(
    resolver: SettingsResolver, state: ConfigState, change: StateChange, intent: Intent
) -> None:
    """Raise ChangeRefused unless a change may do what it does to the settings and their secrets."""
    watched = (SETTINGS_KEY, rules_key(PLATFORM))
    if not any(key in watched or kind_of(key) == SECRETS for key in change):
        return
    after, _ = state.with_change(change)
    record = stored_settings(after)
    secrets = record.secret_keys
    for name, key in secret_keys_of(after, PLATFORM).items():
        if key in secrets:
            # Plugins can send a secret anywhere, and changing them does not need `admin`.
            message = f"the settings and the global plugins cannot share secret {name}; use two"
            raise ChangeRefused("in_use", message)
    if SETTINGS_KEY not in change and secrets.isdisjoint(change):
        return
    author = intent.author
    if (
        author is not None
        and not author.dry_run
        and Permission.ADMIN not in author.permissions.granted
    ):
        message = "changing the settings, or a secret that they use, needs the admin permission"
        raise NotAllowed("not_allowed", message)
    if any(change[key] is None for key in secrets.intersection(change)):
        raise ChangeRefused("in_use", "the settings use this secret; see: smartgw config show")
    # An existing problem must not block the repair of another one.
    existing = resolver.problems_in(state)
    if problems := [problem for problem in resolver.problems_in(after) if problem not in existing]:
        raise InvalidSettings(problems)
    try:
        decode(SETTINGS_KEY, encode(record))
    except UnreadableRecord as error:
        message = f"the settings do not fit into a record ({error}); shorten the longest values"
        raise ChangeRefused("settings_too_large", message) from None
    _check_names(resolver, state, after)


def _check_names(resolver: SettingsResolver, before: ConfigState, after: ConfigState) -> None:
    """Raise ChangeRefused if new base domains or hostnames would take a name away from an app."""
    old = resolver.reserved_in(before)
    new = resolver.reserved_in(after)
    if old == new:
        return
    for name in after.claims:
        if new.has_name(name) and not old.has_name(name):
            raise ChangeRefused(
                "in_use",
                f"base_domains and hostnames would take the name {name} away from app "
                f"{name_holder(after, name)}; change or remove that name first",
            )


class Setting(Model):
    """A setting of the gateway that responds."""

    key: str = Field(examples=["rate_limits.requests"])
    value: Any = Field(examples=[6000])
    type: ValueType = Field(examples=["number"])
    scope: Literal["shared", "machine"] = Field(examples=["shared"])
    source: Literal["default", "shared", "file"] = Field(examples=["shared"])


class SettingList(Model):
    """All settings of the gateway that responds."""

    settings: list[Setting]
    errors: list[str] = Field(
        examples=[[]], description="Why this gateway does not use some of the stored values."
    )


class SettingsWrite(Model):
    """Shared settings to change. All others keep their values."""

    settings: dict[str, Any] = Field(
        examples=[{"rate_limits.requests": 6000}],
        description="Values by dotted key, or as nested tables. Null restores the default.",
    )
    add: dict[str, list[Any]] = Field(
        default={}, description="Items to add to lists, by dotted key."
    )
    remove: dict[str, list[Any]] = Field(default={}, description="Items to remove from lists.")
    note: Note = ""


class ChangedSetting(Model):
    """A changed setting. Null stands for the default."""

    key: str = Field(examples=["rate_limits.requests"])
    before: Any = Field(examples=[None])
    after: Any = Field(examples=[6000])
    default: Any = Field(examples=[600])


class ChangedSettings(Model):
    """The result of changing shared settings."""

    generation: int = Field(examples=[42])
    changed: list[ChangedSetting]


def _edited_lists(current: Mapping[str, Any], body: SettingsWrite) -> dict[str, Any]:
    """Return the lists that `add` and `remove` change. Raises BadBody."""
    edited = {}
    add, remove = with_canonical_names(body.add), with_canonical_names(body.remove)
    for key in add | remove:
        items, removed = current.get(key), remove.get(key, [])
        if not isinstance(items, list):
            raise BadBody(("", f"{key[:80]} is not a setting that currently holds a list"))
        if any(item not in items for item in removed):
            raise BadBody(("/remove", f"{key} does not contain all of these items"))
        kept = [item for item in items if item not in removed]
        edited[key] = kept + [item for item in add.get(key, []) if item not in kept]
    return edited


class SettingsApi(Endpoints, tag="changes"):
    """The endpoints of `smartgw config`."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @endpoint("GET", _PATH, SettingList)
    async def read_settings(self, call: ApiRequest) -> Reply:
        """Get the settings.

        Returns the shared settings, and the settings of the machine that responds.
        """
        stored = stored_settings(self._store().state).values
        resolver = self._context.resolver
        scopes = setting_scopes(type(resolver.machine))
        in_file = explicit_values(resolver.machine)
        values = flatten(self._context.settings.model_dump(mode="json")) | stored
        settings = [
            Setting(
                key=key,
                value=value,
                type=value_type(type(resolver.machine), key) if key in scopes else "text",
                scope="shared" if scopes.get(key, True) else "machine",
                source="shared" if key in stored else "file" if key in in_file else "default",
            )
            for key, value in values.items()
        ]
        return Reply(SettingList(settings=settings, errors=[*map(str, resolver.rejected)]))

    @endpoint(
        "PATCH",
        _PATH,
        ResponseSpec(200, "The settings were stored, or are unchanged.", ChangedSettings),
        permission=Permission.ADMIN,
    )
    async def change_settings(self, call: ApiRequest, body: SettingsWrite) -> Reply:
        """Change shared settings.

        Either all values are stored or none. Every gateway applies them without a restart.
        """
        values = with_canonical_names(flatten(body.settings))
        defaults = flatten(self._context.resolver.machine.model_dump(mode="json"))

        def plan(state: ConfigState) -> StateChange:
            current = stored_settings(state).updated(body.settings).values
            values.update(_edited_lists(defaults | current, body))
            return {SETTINGS_KEY: updated_settings(state, values)}

        if (author := call.intent.author) is not None:
            author.note = body.note
        try:
            committed = await self._store().commit(plan, call.intent)
        except Conflict:
            raise newer_version("the record of the settings") from None
        before = stored_settings(committed.before).values
        changed = [
            ChangedSetting(key=key, before=before.get(key), after=value, default=defaults.get(key))
            for key, value in values.items()
            if before.get(key) != value
        ]
        if committed.change:
            await self._context.audit.record(
                call,
                "settings.change",
                {"settings": ", ".join(item.key for item in changed)},
                before={item.key: item.before for item in changed},
                after={item.key: item.after for item in changed},
            )
        else:
            call.intent.note_unchanged(committed.before, (SETTINGS_KEY,))
        return Reply(ChangedSettings(generation=committed.generation, changed=changed))

    def _store(self) -> StateStore:
        store = self._context.store
        if store is None or self._context.resolver.shared is None:
            raise unavailable("the shared state has not been loaded yet; check that NATS is up")
        return store
