"""Exercises a gateway's write paths against a real store, and builds the routing table.

Only DNS, the API's HTTP layer and the gateways' reports are faked.
"""

import json
import time
from collections.abc import Awaitable, Collection, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

from smartgw.base.permissions import UNRESTRICTED, Permission, Permissions
from smartgw.base.reserved_names import Reserved
from smartgw.control.api.audit import Audit
from smartgw.control.api.operations import ApiRequest, with_arguments
from smartgw.control.api.responses import REQUEST_ID, ApiError
from smartgw.control.extensions import Extensions
from smartgw.features.apps.queries import changed_apps, get_app, routing_update
from smartgw.features.changes.api.apply import ApplyApi
from smartgw.features.changes.api.deletions import Deletions
from smartgw.features.changes.api.document import ChangeWrite, RollbackWrite, read_document
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.prober import CheckResult
from smartgw.features.domains.proofs import (
    PROVEN,
    DomainProof,
    ProofFailure,
    ProofFinding,
    ProofVerdict,
)
from smartgw.features.domains.records import DomainClaim
from smartgw.features.domains.service import DomainWatcher
from smartgw.features.hosts.trust import EnrollmentRegistry
from smartgw.features.rollouts.api.endpoints import RolloutsApi
from smartgw.features.rollouts.data.split import CanaryTable, VariantChooser
from smartgw.features.rollouts.machine import ActionRejected, RolloutMachine
from smartgw.features.rollouts.records import Rollout, WaveStatus, active_rollouts
from smartgw.features.rollouts.reports import ReportTracker
from smartgw.features.rollouts.service import advance, build_canary, finish, reauthorize
from smartgw.features.rollouts.writes import check_pins, pending_changes
from smartgw.features.tenants.checks import SelfService, check_tenant_suspension
from smartgw.features.tenants.deletion import check_tenant_deletion, check_tenant_reuse
from smartgw.features.tenants.entitlements import Entitlements
from smartgw.features.tenants.ledger import Ledger
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.routing.app_config import AppState
from smartgw.routing.snapshot import VirtualHost
from smartgw.routing.table import AppUpdate, DomainUpdate, RoutingTable
from smartgw.state.config_state import ConfigState, StateDiff
from smartgw.state.interface import (
    BY_GATEWAY,
    Authorship,
    ChangeRefused,
    ChangeRules,
    Intent,
    NameTaken,
    for_any_intent,
)
from smartgw.state.kinds import Record
from tests.support.in_process.proxy import InProcessProxy
from tests.support.state.state_stores import GatewayStore

OK = "ok"
OPERATOR = "operator"
GATEWAY = "c1/gw"
STAGED = {"waves": [{"gateways": 1, "callers": 99}]}
_GONE = ProofFinding(ProofVerdict.GONE, ProofFailure.NOT_FOUND)


class _Request(dict[object, str]):
    content_type = "application/json"


class _SingleGatewayReports(ReportTracker):
    def eligible_gateways(self, tenants: Collection[str] | None, now: float) -> list[str]:
        return [GATEWAY]


class TenantWrites:
    """Writes as `OPERATOR` or as a named tenant. Each write returns `OK` or the error reason.

    Attributes:
        proofs: The (domain, app) pairs whose proof is published in DNS.
        clock_offset: Seconds by which the domain watcher's clock is ahead.
    """

    def __init__(self, gateway: GatewayStore) -> None:
        self.store = gateway.store
        self.proofs: set[tuple[str, str]] = set()
        self.clock_offset = 0.0
        self._proxy = InProcessProxy()
        self._table = RoutingTable(self._proxy.settings.base_domains, ())
        self._trust = EnrollmentRegistry("c1")
        gateway.on_change = self._apply_update
        self.store.rules = ChangeRules(
            checks=(
                check_tenant_suspension,
                SelfService(lambda app: app in self._trust.enrolled_apps(), lambda _: True).check,
                Entitlements(pending_changes, Ledger()).check,
                for_any_intent(check_tenant_deletion),
                for_any_intent(check_tenant_reuse),
                check_pins,
            )
        )
        view: Any = SimpleNamespace(
            store=self.store,
            settings=self._proxy.settings,
            audit=Audit("off", "gw", "c1"),
            heartbeat=SimpleNamespace(report_now=lambda: None),
            extensions=Extensions(),
        )
        tracker = _SingleGatewayReports(GATEWAY, 0.0, lambda _: True)
        rollouts: Any = SimpleNamespace(tracker=tracker, lease=None)
        api = ApplyApi(
            view,
            Deletions(),
            zones=cast("Any", None),
            domains=cast("Any", SimpleNamespace(watcher=lambda: None)),
            rollouts=RolloutsApi(view, lambda: rollouts),
            end_revived_sessions=AsyncMock(return_value=True),
        )
        self._apply = api.apply_change
        self._roll_back = with_arguments(api.roll_back)
        self._watcher = DomainWatcher(
            self.store,
            cast("Any", SimpleNamespace(check=self._look_up)),
            "c1",
            "gw",
            quorum=lambda: 1,
            clock=lambda: time.time() + self.clock_offset,
        )

    @property
    def state(self) -> ConfigState:
        return self.store.state

    # ---- writes ----

    async def write(self, author: str, record: Record) -> str:
        """Write one record, as its PUT endpoint does."""
        return await _outcome(self.store.write(record, intent=_intent(author)))

    async def put(self, author: str, change: dict[str, Any]) -> str:
        """Write the apps and rules of a change document one by one."""
        records = read_document(ChangeWrite(**change), Reserved())

        async def write() -> None:
            intent = _intent(author)
            for record in records.plan(self.state, intent).values():
                if record is not None:
                    await self.store.write(record, intent=intent)

        return await _outcome(write())

    async def apply(self, author: str, change: dict[str, Any], rollout: object = None) -> str:
        """Apply a change document, or create a rollout of it."""
        body = json.dumps({**change, "rollout": rollout}).encode()
        return await _outcome(self._apply(_call(author, body)))

    async def roll_back(self, author: str, generation: int) -> str:
        body = RollbackWrite(generation=generation, force=True)
        return await _outcome(self._roll_back(_call(author, body)))

    async def set_state(self, app_id: str, state: AppState) -> str:
        app = get_app(self.state, app_id)
        return OK if app is None else await self.write(OPERATOR, replace(app, state=state))

    async def claim(self, author: str, domain: str, app_id: str, state: ClaimState) -> str:
        """Request or release a domain, and publish its proof."""
        now = time.time()
        self.proofs.add((domain, app_id))
        claim = DomainClaim(
            domain, app_id, "a" * 32, state, mapped=True, since=now, requested_at=now
        )
        return await self.write(author, claim)

    async def check_domains(self) -> None:
        """Have the watcher check all claims."""
        for claim in sorted(self.state.all_of(DomainClaim), key=lambda c: (c.domain, c.app_id)):
            await self._watcher.run_check(claim, BY_GATEWAY)

    async def _look_up(self, claim: DomainClaim, proof: object = None) -> CheckResult:
        found = PROVEN if (claim.domain, claim.app_id) in self.proofs else _GONE
        return CheckResult(DomainProof.TXT, found, "")

    # ---- rollouts ----

    async def step(self, rollout_id: str) -> None:
        """Start the next wave of a rollout, or else acknowledge the current one."""

        def events(machine: RolloutMachine, rollout: Rollout) -> None:
            try:
                machine.perform("promote" if rollout.progress.wave else "start", "ann", "ann")
            except ActionRejected:
                machine.record_answers({GATEWAY: WaveStatus.ACKED}, {})

        await advance(self.store, rollout_id, events, BY_GATEWAY)

    async def lead(self) -> None:
        """Run the leader's automatic rollout steps."""
        for rollout, pinned in [*active_rollouts(self.state)]:
            await reauthorize(self.store, rollout.id)
            if rollout.progress.state.is_terminal:
                await finish(self.store, rollout, pinned, GATEWAY)

    def rollouts(self) -> list[Rollout]:
        """Return the rollouts that still pin records."""
        return [rollout for rollout, _ in active_rollouts(self.state)]

    # ---- the result ----

    def variants(self) -> Iterator[ConfigState]:
        """Yield the stable state, then the state of each rollout that receives traffic."""
        yield self.state
        for _, _, after in self._canaries():
            yield after

    def is_stable(self, hostname: str) -> bool:
        """Return whether a name has an app outside of rollouts."""
        return self._table.snapshot.lookup(hostname.encode()) is not None

    def routes(self, hostnames: Collection[str]) -> dict[str, list[VirtualHost]]:
        """Return the apps that get requests for each name, starting with the stable variant's."""
        table = self._table
        canaries = [
            CanaryTable(build_canary(rollout, pinned, after, 100), table, None, None)
            for rollout, pinned, after in self._canaries()
        ]
        chooser = VariantChooser(canaries, table, self._proxy.proxy.filters, lambda *_: None)
        routes = {}
        for name in hostnames:
            exchange = self._proxy.exchange("any")
            exchange.request.authority = name.encode()
            variant = chooser.choose(exchange)
            snapshots = [table.snapshot] if variant is None else [table.snapshot, variant.table()]
            found = (snapshot.lookup(name.encode()) for snapshot in snapshots)
            routes[name] = [vhost for vhost in found if vhost is not None]
        return routes

    def serving(self, hostname: str) -> set[str]:
        """Return the active apps that get requests for a name, in any variant."""
        routed = self.routes([hostname])[hostname]
        return {vhost.app_id for vhost in routed if vhost.config.state is AppState.ACTIVE}

    def _canaries(self) -> Iterator[tuple[Rollout, Any, ConfigState]]:
        for rollout, pinned in active_rollouts(self.state):
            if rollout.progress.wave and not rollout.progress.state.is_reverted:
                yield rollout, pinned, self.state.with_change(pinned.merged_with(self.state))[0]

    def _apply_update(self, state: ConfigState, diff: StateDiff) -> None:
        updates = {app_id: routing_update(state, app_id) for app_id in changed_apps(diff)}
        self._table.register(
            [update for update in updates.values() if isinstance(update, AppUpdate | DomainUpdate)],
            [app_id for app_id, update in updates.items() if update is None],
        )
        self._table.publish()
        self._trust.apply(state, diff)


def _permissions(author: str) -> Permissions:
    return UNRESTRICTED if author == OPERATOR else Permissions(frozenset({author}))


def _call(author: str, body: object) -> ApiRequest:
    caller = Caller(Role.SERVICE, "issuer", author, author, permissions=_permissions(author))
    request: Any = _Request({REQUEST_ID: "request"})
    return ApiRequest(request, caller, {}, None, body, Permission.WRITE, intent=_intent(author))


def _intent(author: str) -> Intent:
    return Intent(Authorship(author, "request", GATEWAY, permissions=_permissions(author)))


async def _outcome(write: Awaitable[object]) -> str:
    try:
        await write
    except NameTaken:
        return "name_taken"
    except (ApiError, ChangeRefused) as error:
        return error.reason
    return OK
