"""Completes joins, departures and removals, so that they do not depend on a running command.

Every gateway runs these steps. Each step is planned again from the current state when it is
committed, so it does not matter which gateway comes first.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Annotated, Final, Literal

from pydantic import Field

from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.features.gateways import changes, nats_users
from smartgw.features.gateways.local.receipts import receipt_of
from smartgw.features.gateways.membership import Membership
from smartgw.features.gateways.nats_plan import has_join_failed, membership_settled
from smartgw.features.gateways.ownership import forecast_moves, pin_apps
from smartgw.features.gateways.records import (
    CLUSTERS,
    INSTALLATION_KEY,
    MACHINES,
    NATS_USERS,
    Cluster,
    FormerMachine,
    Machine,
)
from smartgw.features.gateways.rotation.plan import after_removal, gateway_token_revocation
from smartgw.features.gateways.service import membership_of
from smartgw.features.hosts.records import TOKENS, suspended_tokens, token_key
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.tunnels.keys import KeyTracker
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import BY_GATEWAY, ChangeRefused, Conflict, StateUnavailable
from smartgw.state.store import JetStreamStore
from smartgw.telemetry.readiness import Phase
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

Placement = Annotated[
    Literal["pin", "rebalance"] | None,
    Field(
        description=(
            "What to do with the apps whose owner changes because a cluster is added or removed. "
            "Required if there are such apps."
        )
    ),
]
_EXPIRY_CHECK_SECONDS: Final = 10.0
_HOST_CHECK_SECONDS: Final = 5.0
_DIRECTORY_UPDATE_SECONDS: Final = 3.0
"""How long other gateways may keep forwarding to a cluster whose last machine is leaving."""
_MAX_FORMER_MACHINES: Final = 16
_log = logging.getLogger(__name__)


def current_membership(state: ConfigState) -> Membership:
    """Return the membership in a state. Raises ApiError if there is none."""
    membership = membership_of(state)
    if membership is None:
        message = "this installation was not created with `smartgw init`, so it has no machines"
        raise ApiError(404, "no_installation", message)
    return membership


class MachineLifecycle:
    """Moves machines to their next state once the conditions are met."""

    def __init__(self, context: Context, host_keys: KeyTracker, tasks: Tasks) -> None:
        self._tasks = tasks
        self._context = context
        self._host_keys = host_keys
        self._next_host_check = 0.0
        self._users_checked: tuple[int, float] | None = None
        self._warn = RateLimitedLogger(60.0, _log)

    def tick(self, membership: Membership | None) -> None:
        """Start the next step, unless the last one is still running. Call this once a second."""
        store = self._context.store
        own = None if membership is None else membership.machine(self._context.settings.gateway)
        if store is None or membership is None or own is None:
            return
        self._forget_departed(membership)
        if self._tasks.running("membership"):
            return
        if own.state == "leaving":
            self._tasks.once(self._drain(membership, own), name="membership")
        elif store.live:
            self._tasks.once(self._run(store, membership, own), name="membership")

    def _forget_departed(self, membership: Membership) -> None:
        """Stop expecting reports and acknowledgments from machines that are gone."""
        heartbeat = self._context.heartbeat
        names = {f"{machine.cluster}/{machine.id}" for machine in membership.trusted}
        for report in [item.report for item in heartbeat.presence()]:
            if not report.tenants and report.name not in names:
                heartbeat.forget(report)

    async def _drain(self, membership: Membership, own: Machine) -> None:
        """Drain a leaving machine's gateway, also after a restart has ended an earlier drain."""
        if own.cluster not in changes.serving_clusters(membership):
            await asyncio.sleep(_DIRECTORY_UPDATE_SECONDS)
        if self._context.drain.phase in (Phase.SERVING, Phase.UNREADY):
            await self._context.drain.begin()

    async def _run(self, store: JetStreamStore, membership: Membership, own: Machine) -> None:
        context = self._context
        try:
            if own.state == "active":
                await self._revoke_nats_users(store)
                await self._advance_others(store, membership)
                await self._forget_locked_out(store, membership.cluster(own.cluster))
            elif own.state == "joining" and not own.ready and context.readiness.ready:
                await _update(store, own, lambda _, machine: _put(replace(machine, ready=True)))
        except (ChangeRefused, Conflict, StateUnavailable) as error:
            self._warn(logging.WARNING, "retry", f"a machine's state cannot change yet: {error}")

    async def _revoke_nats_users(self, store: JetStreamStore) -> None:
        now, checked = time.time(), store.state
        version = (checked.revision, now // _EXPIRY_CHECK_SECONDS)
        if version != self._users_checked and checked.listed(NATS_USERS.prefix):
            # This reads every token and user, which would hold up requests.
            change = await asyncio.to_thread(nats_users.revocation, checked, now)
            if change:
                await store.commit(
                    lambda state: change if state is checked else nats_users.revocation(state, now),
                    BY_GATEWAY,
                )
        self._users_checked = version

    async def _forget_locked_out(self, store: JetStreamStore, cluster: Cluster | None) -> None:
        """Stop reporting the hosts that have received the cluster's key, or have been revoked."""
        now = time.monotonic()
        if cluster is None or not cluster.locked_out or now < self._next_host_check:
            return
        # Until the enrollments are loaded, every host would seem to have been revoked.
        if not self._context.readiness.ready:
            return
        self._next_host_check = now + _HOST_CHECK_SECONDS
        behind = set(self._host_keys.hosts_behind())
        remaining = tuple(host_id for host_id in cluster.locked_out if host_id in behind)
        if remaining != cluster.locked_out:
            key = CLUSTERS.key(cluster)
            change = {key: replace(cluster, locked_out=remaining)}
            await store.commit(
                lambda state: change if state.record(key) == cluster else {}, BY_GATEWAY
            )

    async def _advance_others(self, store: JetStreamStore, membership: Membership) -> None:
        now = time.time()
        for machine in membership.machines:
            if machine.state == "joining" and machine.ready and membership_settled(membership):
                await self._pin_apps(store, membership, machine)
                await _update(store, machine, lambda _, m: _put(replace(m, state="active")))
                _log.info("machine %s has joined cluster %s", machine.id, machine.cluster)
            elif changes.is_abandoned(machine, now) or has_join_failed(membership, machine):
                await _update(store, machine, removal)
                _log.warning("removing machine %s, which did not finish joining", machine.id)
            elif machine.state in ("leaving", "removed") and membership_settled(membership):
                await _update(store, machine, _deletion)
                _log.info("machine %s is no longer part of the installation", machine.id)

    async def _pin_apps(self, store: JetStreamStore, membership: Membership, new: Machine) -> None:
        """Pin the apps that a new cluster would take over, just before it is listed.

        Pinning this late includes the apps that appeared during the join, and leaves no pins behind
        if the join is abandoned.
        """
        cluster = membership.cluster(new.cluster)
        if cluster is not None and not cluster.rebalance:
            before = changes.serving_clusters(membership)
            moving = await forecast_moves(store.state, before, before | {cluster.id})
            await pin_apps(store, moving, BY_GATEWAY)


async def _update(
    store: JetStreamStore, seen: Machine, change: Callable[[ConfigState, Machine], StateChange]
) -> None:
    """Commit a change to a machine, unless its state has changed since it was read."""

    def plan(state: ConfigState) -> StateChange:
        current = state.get(MACHINES.key(seen), Machine)
        if current is None or (current.state, current.joined_at) != (seen.state, seen.joined_at):
            return {}
        return change(state, current)

    await store.commit(plan, BY_GATEWAY)


def _put(machine: Machine) -> StateChange:
    return {MACHINES.key(machine): machine}


def removal(state: ConfigState, machine: Machine) -> StateChange:
    """Return the change that ends the trust in a machine.

    It also revokes all gateway tokens, because the machine may have used or created any of them.
    """
    return {**_token_revocation(state, machine), **_put(replace(machine, state="removed"))}


def local_tokens(state: ConfigState, machine: Machine) -> list[EnrollmentToken]:
    """Return the join tokens of the hosts that a machine runs for `init --app`."""
    tokens = state.listed_records(TOKENS, EnrollmentToken)
    return [token for token in tokens if token.local_to == machine.id]


def _token_revocation(state: ConfigState, machine: Machine) -> StateChange:
    """Revoke all gateway tokens, and the hosts that a machine runs for `init --app`."""
    suspended = (token for token in suspended_tokens(state) if token.local_to == machine.id)
    tokens = (*local_tokens(state, machine), *suspended)
    local = {token_key(token.token_id): None for token in tokens}
    return {**gateway_token_revocation(state), **local}


def _deletion(state: ConfigState, machine: Machine) -> StateChange:
    """Return the change that deletes a machine's record, and its cluster's if it was the last.

    The change also starts the rotation of the shared secrets that the machine held, and revokes all
    gateway tokens. Otherwise the machine could join again and receive the new secrets, with the
    token that admitted it or with one that it created before the NATS servers disconnected it.
    """
    membership = current_membership(state)
    change: dict[str, object] = {
        **_token_revocation(state, machine),
        MACHINES.key(machine): None,
        **after_removal(membership, machine),
    }
    if receipt := receipt_of(machine):
        installation = membership.installation
        former = FormerMachine(
            address=machine.external_address, port=machine.ports.peers, receipt=receipt
        )
        latest = (*installation.former_machines, former)[-_MAX_FORMER_MACHINES:]
        change[INSTALLATION_KEY] = replace(installation, former_machines=latest)
    cluster = membership.cluster(machine.cluster)
    if cluster is not None and len(membership.machines_in(cluster.id)) == 1:
        change[CLUSTERS.key(cluster)] = None
    return change
