"""Collects the effects of a change that its author is allowed to see."""

from dataclasses import dataclass, field
from itertools import chain
from typing import Final, get_args

from smartgw.base.permissions import Permissions
from smartgw.state.config_state import ConfigState, StateChange, links_at
from smartgw.state.credentials import credential_of
from smartgw.state.effects import Effect, EffectCode
from smartgw.state.kinds import Record, kind_at, path_of

MAX_WARNINGS: Final = 100


def is_visible(effect: Effect, permissions: Permissions, *states: ConfigState) -> bool:
    """Return whether a caller can access an effect's record in each state that has it."""
    kind, _, name = path_of(kind_at(effect.key).parent(effect.key) or effect.key).partition("/")
    if kind == "apps" and not permissions.covers_app(name):
        return False
    tenants = {tenant for state in states for tenant in state.tenants_of(state.record(effect.key))}
    return all(map(permissions.can_access, tenants)) if tenants else permissions.can_access(None)


def _ends_credential(old_record: Record | None, new_record: Record | None) -> bool:
    """Return whether a write removes a credential, or one of its secrets or tenants."""
    if (old := credential_of(old_record)) is None:
        return False
    new = credential_of(new_record)
    if new is None or new.id != old.id:
        return True
    return not {*old.digests, *old.tenants} <= {*new.digests, *new.tenants}


@dataclass(slots=True)
class Review:
    """Collects the effects of one API call.

    Attributes:
        forced: Whether effects that need confirmation are allowed.
        stops: Whether the call ends before its first write.
        revokes: Whether a change takes someone's access away. See also `is_revocation`.
        by_cause: The effects, by the key of the changed record. A retry replaces its entries.
    """

    forced: bool = True
    stops: bool = False
    revokes: bool = False
    by_cause: dict[str, list[Effect]] = field(default_factory=dict)

    @property
    def effects(self) -> list[Effect]:
        """The distinct effects, most serious first."""
        codes = get_args(EffectCode)
        ordered = sorted(
            chain.from_iterable(self.by_cause.values()),
            key=lambda effect: (not effect.needs_force, codes.index(effect.code), effect.key),
        )
        # Several records, such as an app and its rules, can report the same consequence.
        by_message: dict[str, Effect] = {}
        for effect in ordered:
            by_message.setdefault(effect.message, effect)
        return list(by_message.values())

    @property
    def is_revocation(self) -> bool:
        """Whether the caller must learn of the gateways that have not applied the change."""
        return self.revokes or any(effect.code == "revoked" for effect in self.effects)

    def add(self, permissions: Permissions, before: ConfigState, change: StateChange) -> None:
        """Record those effects of a change that the caller may see."""
        self.revokes |= any(_ends_credential(before.record(key), change[key]) for key in change)
        hooks = {key: hook for key in change if (hook := links_at(key).effects) is not None}
        if not hooks:
            return
        after, _ = before.with_change(change)
        for key, hook in hooks.items():
            effects = hook(before, after, key)
            self.by_cause[key] = [
                item for item in effects if is_visible(item, permissions, before, after)
            ]

    def warnings(self, limit: int = MAX_WARNINGS) -> list[dict[str, object]]:
        """Return up to `limit` effects as JSON, followed by the number of any others."""
        effects = self.effects
        warnings = [effect.as_json() for effect in effects[:limit]]
        if len(effects) > limit:
            message = f"{len(effects) - limit:,} more not shown"
            warnings.append({"code": effects[limit].code, "record": "", "message": message})
        return warnings
