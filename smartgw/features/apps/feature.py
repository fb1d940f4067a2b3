"""Connects the apps feature to the gateway."""

import asyncio
import shlex
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from smartgw.base import startup
from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, PathParameter, Tag
from smartgw.features.apps.api.apps import AppsApi
from smartgw.features.apps.api.policies import PoliciesApi
from smartgw.features.apps.api.rules import RulesApi
from smartgw.features.apps.creation_times import CreationTimes
from smartgw.features.apps.deleted import AppDeletions
from smartgw.features.apps.mistakes import RULE_MISSPELLED, MistakeMonitor
from smartgw.features.apps.monitor import BypassMonitor, RegisteredApps
from smartgw.features.apps.parsed import parse_rules
from smartgw.features.apps.preparation import needs_preparation, prepare
from smartgw.features.apps.problems import (
    APP_NOT_SERVED,
    CATALOG_BYPASSED,
    ROUTES_DIFFER,
)
from smartgw.features.apps.queries import (
    DISAGREEMENTS,
    REASSIGNED,
    changed_apps,
    get_rules,
    linked_apps,
    routing_update,
)
from smartgw.features.apps.records import Policy, RulesHead
from smartgw.features.apps.restrictions import restricted_apps
from smartgw.routing.rules.plugin_entry import POLICY_NAME
from smartgw.settings.keys import load_encryptor
from smartgw.state.config_state import ConfigState, StateChange, StateDiff
from smartgw.state.interface import Intent, PreparationStep
from smartgw.state.tenant_queue import TenantExecutor
from smartgw.telemetry.problem import Finding, Severity


class AppsFeature(Feature):
    """Apps and their routing rules."""

    api_tags = (Tag("apps", "Registered apps and their settings."),)
    path_parameters = (
        PathParameter(
            "app_id",
            "The percent-encoded app ID: 1 to 256 bytes of UTF-8.",
            example="shop",
            max_length=256,
        ),
        PathParameter(
            "policy", "The name of a policy.", example="staff", pattern=f"^{POLICY_NAME}$"
        ),
    )

    problems = (APP_NOT_SERVED, CATALOG_BYPASSED, ROUTES_DIFFER, RULE_MISSPELLED)

    def __init__(self, context: Context, deletions: AppDeletions) -> None:
        super().__init__(context)
        self.registered = RegisteredApps(context)
        self._deletions = deletions
        self._created = CreationTimes(context)
        self._monitor = BypassMonitor(context)
        self._mistakes = MistakeMonitor()
        self._executor = TenantExecutor()
        self._applied: ConfigState | None = None

    def preparation(
        self, state: ConfigState, change: StateChange, intent: Intent
    ) -> PreparationStep | None:
        """Return the step that parses the rules of a change in a thread, if it has any."""
        if not needs_preparation(state, change):
            return None
        encryptor = partial(load_encryptor, self.context.settings)
        return lambda: self._executor.run(
            intent.permissions.tenants, prepare, encryptor, state, change
        )

    def routes(self) -> Iterable[BoundOperation]:
        context = self.context
        yield from AppsApi(context, self._deletions, self._created).routes()
        yield from RulesApi(context).routes()
        yield from PoliciesApi(context).routes()

    async def start(self) -> None:
        self._created.saved.start()
        self.tasks.when(self._created.has_unsaved, self._created.save, name="creation times")

    async def stop(self) -> None:
        await self._created.saved.stop()

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        # Register even an empty change, because the data plane serves no app until the first call.
        self.context.data_plane.register(
            partial(routing_update, state),
            lambda: changed_apps(state.full_diff()),
            changed_apps(changed),
            linked_apps(changed),
        )
        self._mistakes.note(changed)
        self._created.apply(state, changed)
        self.context.visits.forget(changed.of(REASSIGNED))
        before, self._applied = self._applied, state
        restricted = None if before is None else restricted_apps(before, state, changed)
        self.context.staleness.record_change(changed, restricted)

    async def unreadable_records(self, keys: Iterable[str]) -> Mapping[str, str]:
        return await asyncio.to_thread(_unreadable_rules, self.context.state, keys)

    async def check(self, now: float) -> Sequence[Finding]:
        if startup.is_starting():
            return ()
        mistakes = await self._mistakes.check(self.context.state)
        return [*await self._monitor.check(), *mistakes]

    def findings(self) -> Iterable[Finding]:
        state = self.context.state
        sites = list(state.index(DISAGREEMENTS).items())
        if sites:
            app_id, change = min(sites, key=lambda site: (not site[1].guards, site[0]))
            facts = {
                "app": app_id,
                "waiting": change.waiting,
                "other": change.others[0],
                "quoted": shlex.quote(change.others[0]),
                "more": f" (and {len(sites) - 1:,} more)" if len(sites) > 1 else "",
                "without": change.guards and f", WITHOUT {change.guards}",
            }
            severity = Severity.CRITICAL if change.guards else None
            yield Finding(ROUTES_DIFFER, facts, severity=severity)


def _unreadable_rules(state: ConfigState, keys: Iterable[str]) -> dict[str, str]:
    """Return the rules and policies among `keys` that this version cannot parse."""
    unreadable = {}
    for key in keys:
        record = state.record(key)
        if isinstance(record, RulesHead):
            document = get_rules(state, record.app_id)
        elif isinstance(record, Policy):
            document = record.content
        else:
            continue
        if parse_rules(document) is None:
            unreadable[key] = "unknown plugin, field or value"
    return unreadable
