"""Collects the effects of a change that its author is allowed to see."""

from dataclasses import dataclass, field
from itertools import chain
from typing import Final, get_args

from smartgw.base.permissions import Permissions
from smartgw.state.config_state import ConfigState, StateChange, links_at
from smartgw.state.effects import Effect, EffectCode
from smartgw.state.kinds import kind_at, path_of

MAX_WARNINGS: Final = 100


def is_visible(effect: Effect, permissions: Permissions, *states: ConfigState) -> bool:
    """Return whether a caller can access an effect's record in each state that has it."""
    kind, _, name = path_of(kind_at(effect.key).parent(effect.key) or effect.key).partition("/")
    if kind == "apps" and not permissions.covers_app(name):
        return False
    tenants = {tenant for state in states for tenant in state.tenants_of(state.record(effect.key))}
    return all(map(permissions.can_access, tenants)) if tenants else permissions.can_access(None)


@dataclass(slots=True)
class Review:
    """Collects the effects of one API call.

    Attributes:
        forced: Whether effects that need confirmation are allowed.
        stops: Whether the call ends before its first write.
        by_cause: The effects, by the key of the changed record. A retry replaces its entries.
    """

    forced: bool = True
    stops: bool = False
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

    def add(self, permissions: Permissions, before: ConfigState, change: StateChange) -> None:
        """Record those effects of a change that the caller may see."""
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
