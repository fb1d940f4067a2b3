"""Turns an agent's inventory into host records.

The inventory is not trusted: a container becomes a host only if the agent's enrollment allows its
app and that app's tenant has room. Times are monotonic seconds.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache, partial
from itertools import takewhile
from typing import Final

from smartgw.features.apps.labeled_paths import MAX_PATHS
from smartgw.features.hosts.container_table import ContainerTable
from smartgw.features.hosts.registry.records import HostRecord, HostState
from smartgw.routing.rules.document import path_group
from smartgw_hosts.protocol.enrollment import allows
from smartgw_hosts.protocol.messages import APP_UNHEALTHY, APP_UNREACHABLE, APP_UNRESPONSIVE
from smartgw_hosts.tunnel.inventory import (
    BACKEND_PREFIX,
    MAX_CONTAINERS,
    ContainerEntry,
    ContainerProblem,
    InventoryMessage,
    container_host_id,
    split_host_id,
)

_UNREADY_DETAILS: Final = {
    APP_UNREACHABLE: "does not accept connections; check its smartgw.port label",
    APP_UNHEALTHY: "is starting or fails its health check; the agent logs any failed response",
    APP_UNRESPONSIVE: "does not respond in time; it may be frozen or overloaded",
}
_MAX_REFUSED: Final = 100
"""How many refused containers are remembered per agent, because no quota covers their memory."""


class AgentContainers:
    """The containers of one agent.

    A container that is no longer listed stays in `records` as a host that has left, because
    removing a host would abort its requests.

    Args:
        retention: seconds for which a container that has left remains in `records`, unless the
            agent still reports it as draining.
        table: the counts that all agents share. Call `release` before discarding this object.

    Attributes:
        inventory: the agent's last valid inventory, with at most `_MAX_REFUSED` refused entries.
        boot: the boot number of the process that sent `inventory`, or 0 if there is none yet.
        entries: the listed containers that are accepted, by host ID.
        records: the hosts for `entries` and for the containers that have left, by host ID.
        apps: the apps in `entries`.
        needs_notice: the agent may not know the placements of `apps`.
        error: why the agent's last message was invalid as a whole, or None.
        rejected_elsewhere: what other features have rejected, such as hostnames.
    """

    def __init__(self, retention: float, table: ContainerTable) -> None:
        self.inventory = InventoryMessage(version=0)
        self.boot = 0
        self.entries: dict[str, ContainerEntry] = {}
        self.records: dict[str, HostRecord] = {}
        self.apps: frozenset[str] = frozenset()
        self.needs_notice = False
        self.error: ContainerProblem | None = None
        self.rejected_elsewhere: tuple[ContainerProblem, ...] = ()
        self.retention = retention
        self._invalid: tuple[ContainerProblem, ...] = ()
        self._refused: list[ContainerProblem] = []
        self._left_at: dict[str, float] = {}  # oldest first
        self._guarded: dict[str, list[str]] = {}
        """For each host without a path, the paths of its container that have a policy."""
        self._awaited: dict[str, str] = {}
        """The hosts that would serve such a path unguarded, because it has no route yet."""
        self._agent_state: tuple[object, ...] = ()
        self._is_stale = False
        self._is_truncated = False
        self._table = table
        self._tenancy = table.tenancy
        self.granted: tuple[str, ...] = ()
        self._tenants: dict[str, str] = {}  # by app
        self._record_counts = Counter[str]()
        self._active_counts = Counter[str]()
        self._waiting: set[tuple[str, bool]] = set()
        """The tenant of each container that lacks room, and whether it needs a new record."""

    @property
    def rejected(self) -> tuple[ContainerProblem, ...]:
        """Everything that this gateway has rejected, which is reported back to the agent."""
        error = () if self.error is None else (self.error,)
        return (*error, *self._invalid, *self._refused, *self.rejected_elsewhere)

    @property
    def problems(self) -> tuple[ContainerProblem, ...]:
        """The agent's own problems, followed by this gateway's rejections."""
        return (*self.inventory.problems, *self.rejected)

    def set_inventory(
        self, boot: int, inventory: InventoryMessage, invalid: tuple[ContainerProblem, ...]
    ) -> None:
        """Store an inventory and its invalid entries. It takes effect with the next `update`."""
        self.needs_notice = self.needs_notice or boot != self.boot
        self.boot = boot
        self.inventory = inventory
        self.error = None
        self._invalid = invalid
        self._is_stale = True
        self._is_truncated = False

    def update(self, agent: HostRecord, now: float) -> list[str]:
        """Apply the inventory, the state of the agent and the passage of time.

        Args:
            agent: the agent's own record.

        Returns:
            The IDs of the changed and removed hosts, with listed containers first.
        """
        overdue = takewhile(lambda host_id: self._has_expired(host_id, now), self._left_at)
        draining = self.inventory.draining
        expired = [host_id for host_id in overdue if split_host_id(host_id)[1] not in draining]
        for host_id in expired:
            self._remove(host_id)
        state = agent.boot, agent.key, agent.state, agent.reason, agent.granted, agent.policy
        agent_changed = state != self._agent_state
        if self._tenancy is not self._table.tenancy:
            self._follow_tenants()
        if not (agent_changed or self._is_stale or self._has_room_changed()):
            return expired
        self._agent_state = state
        self.granted = agent.granted
        self._is_stale = False
        before = self.entries
        self.entries = dict(self._accept(agent))
        self._forget_refused()
        self._guarded = _guarded_paths(self.entries)
        awaited_before, self._awaited = self._awaited, self._find_awaited()
        apps = frozenset(entry.app for entry in self.entries.values())
        self.needs_notice = self.needs_notice or not apps <= self.apps
        self.apps = apps
        changed = []
        for host_id, entry in self.entries.items():
            awaited = self._awaited.get(host_id, "")
            has_changed = (entry, awaited) != (before.get(host_id), awaited_before.get(host_id, ""))
            if agent_changed or has_changed:
                self._left_at.pop(host_id, None)
                record = _record(host_id, entry, agent, self.records.get(host_id), awaited, now)
                if record != self.records.get(host_id):
                    self.records[host_id] = record
                    changed.append(host_id)
        changed += self._retire_unlisted(agent, now)
        in_use = {record.apps[0] for record in self.records.values()}
        in_use.update(entry.app for entry in self.inventory.containers)
        self._tenants = {app: self._tenant_of(app) for app in in_use}
        return [*changed, *expired]

    def release(self) -> None:
        """Remove this agent's containers from the shared counts."""
        for tenant, records in self._record_counts.items():
            self._table.add(tenant, records=-records, active=-self._active_counts[tenant])
        self._record_counts.clear()
        self._active_counts.clear()

    def _tenant_of(self, app_id: str) -> str:
        return self._tenancy.tenant_of(app_id, self.granted)

    def _count(self, tenant: str, *, records: int = 0, active: int = 0) -> None:
        self._table.add(tenant, records=records, active=active)
        self._record_counts[tenant] += records
        self._active_counts[tenant] += active

    def _follow_tenants(self) -> None:
        """Adopt the current tenancy, in which apps may have moved to other tenants."""
        self._tenancy = self._table.tenancy
        has_moved = any(self._tenant_of(app) != tenant for app, tenant in self._tenants.items())
        if has_moved or self._find_awaited() != self._awaited:
            self._is_stale = True

    def _find_awaited(self) -> dict[str, str]:
        apps = {self.entries[host_id].app for host_id in self._guarded}
        routed = {app: self._table.tenancy.labeled_paths(app) for app in apps}
        return {
            host_id: path
            for host_id, paths in self._guarded.items()
            if (stored := routed[self.entries[host_id].app]) is not None
            for path in paths
            if path not in stored
        }

    def _has_room_changed(self) -> bool:
        """Return whether a refused container now fits, or an accepted one no longer does."""
        if any(not self._room_error(tenant, is_new=is_new) for tenant, is_new in self._waiting):
            return True
        return any(self._table.quota_error(tenant, added=0) for tenant in +self._active_counts)

    def _room_error(self, tenant: str, *, is_new: bool) -> str:
        error = self._table.quota_error(tenant)
        if is_new and not error:
            return self._table.record_error(tenant, self._record_counts[tenant])
        return error

    def _accept(self, agent: HostRecord) -> Iterator[tuple[str, ContainerEntry]]:
        """Yield the listed containers that may be hosts, and record why the others may not."""
        self._refused = []
        self._waiting.clear()
        tenant_of = cache(self._tenant_of)
        is_allowed = cache(partial(allows, agent.granted))
        self.release()
        held = {host_id: tenant_of(record.apps[0]) for host_id, record in self.records.items()}
        for tenant, count in Counter(held.values()).items():
            self._count(tenant, records=count)
        listed = {
            container_host_id(agent.host_id, entry.name): entry
            for entry in self.inventory.containers
        }
        # A new container never displaces one that is serving.
        for host_id, entry in sorted(listed.items(), key=lambda item: item[0] not in self.entries):
            tenant = tenant_of(entry.app)
            is_new = held.get(host_id) != tenant
            if not is_allowed(entry.app):
                self._refused.append(ContainerProblem(entry.source, _not_allowed(entry.app)))
            elif error := _policy_conflict(entry, agent.policy):
                self._refused.append(ContainerProblem(entry.source, error))
            elif error := self._room_error(tenant, is_new=is_new):
                self._refused.append(ContainerProblem(entry.source, error))
                self._waiting.add((tenant, is_new))
            else:
                if is_new and host_id in held:
                    self._count(held[host_id], records=-1)
                # The containers of a lost agent must not keep out those of its replacement.
                is_active = agent.state is HostState.HEALTHY
                self._count(tenant, records=int(is_new), active=int(is_active))
                yield host_id, entry

    def _forget_refused(self) -> None:
        """Drop excess refused entries, and ask for them again once they might be accepted."""
        if self._is_truncated:
            # Version 0 makes the agent send its full inventory.
            self.inventory = replace(self.inventory, version=0)
        if len(self._refused) > _MAX_REFUSED:
            self._is_truncated = True
            del self._refused[_MAX_REFUSED:]
            accepted = {entry.name for entry in self.entries.values()}
            refused = [entry for entry in self.inventory.containers if entry.name not in accepted]
            kept = (*self.entries.values(), *refused[:_MAX_REFUSED])
            self.inventory = replace(self.inventory, containers=kept)

    def _retire_unlisted(self, agent: HostRecord, now: float) -> list[str]:
        """Mark unlisted containers as left, or remove them if their app is no longer allowed."""
        changed = []
        for host_id in self.records.keys() - self.entries.keys():
            record = self.records[host_id]
            if record.key != agent.key or not allows(agent.granted, record.apps[0]):
                self._remove(host_id)
                changed.append(host_id)
            elif host_id not in self._left_at:
                self._left_at[host_id] = now
                self.records[host_id] = replace(
                    record, state=HostState.UNHEALTHY, reason="left", detail="", since=now
                )
                changed.append(host_id)
        oldest = list(self._left_at)[:-MAX_CONTAINERS]
        for host_id in oldest:
            self._remove(host_id)
        return changed + oldest

    def _has_expired(self, host_id: str, now: float) -> bool:
        return now >= self._left_at[host_id] + self.retention

    def _remove(self, host_id: str) -> None:
        record = self.records.pop(host_id)
        self._count(self._tenant_of(record.apps[0]), records=-1)
        self._left_at.pop(host_id, None)


def _guarded_paths(entries: Mapping[str, ContainerEntry]) -> dict[str, list[str]]:
    paths: dict[tuple[str, str], set[str]] = {}
    for entry in entries.values():
        if entry.path and entry.policy:
            paths.setdefault((entry.source, entry.app), set()).add(entry.path)
    return {
        host_id: sorted(paths[entry.source, entry.app])[:MAX_PATHS]
        for host_id, entry in entries.items()
        if not entry.path and (entry.source, entry.app) in paths
    }


def _not_allowed(app_id: str) -> str:
    return (
        f"the agent's enrollment does not allow the app {app_id!a}; correct the app's name, "
        "or join the agent with a token whose --app patterns include this app"
    )


def _policy_conflict(entry: ContainerEntry, invited: str) -> str:
    """Return why the policy of an agent's join token rules out a container, or ""."""
    if invited and entry.app.startswith(BACKEND_PREFIX):
        fix = "to serve Ingresses and routes, invite the agent without --policy"
    elif invited and entry.policy not in ("", invited):
        fix = "remove the label smartgw.policy"
    else:
        return ""
    return f"not served, because the agent's join token requires policy {invited}; {fix}"


def _record(
    host_id: str,
    entry: ContainerEntry,
    agent: HostRecord,
    before: HostRecord | None,
    awaited: str,
    now: float,
) -> HostRecord:
    """Return the record of a listed container, which is healthy only while its agent is."""
    verified_at = None if before is None else before.verified_at
    state: HostState
    if agent.state is not HostState.HEALTHY:
        state, reason, detail = agent.state, agent.reason, f"see its agent, {agent.host_id}"
    elif entry.unready_reason:
        state, reason = HostState.UNHEALTHY, entry.unready_reason
        detail = f"{entry.source} {'is asleep' if entry.asleep else _UNREADY_DETAILS[reason]}"
    elif awaited:
        state, reason = HostState.UNHEALTHY, APP_UNHEALTHY
        detail = f"{entry.source} waits for the route that guards {awaited}; see: smartgw status"
    else:
        state, reason, detail = agent.state, agent.reason, entry.source
        verified_at = now if verified_at is None else verified_at
    return HostRecord(
        host_id=host_id,
        boot=agent.boot,
        address=agent.address,
        key=agent.key,
        apps=(entry.app,),
        refused_apps=(),
        weight=entry.weight,
        region=entry.region or agent.region,
        version=entry.version,
        state=state,
        reason=reason,
        since=before.since if before is not None and before.state is state else now,
        verified_at=verified_at,
        detail=detail,
        granted=agent.granted,
        http2=entry.http2,
        one_spelling=True,  # a container has no base path
        deployment=path_group(entry.path, entry.policy) or entry.deployment,
        # The policy of a path guards its route instead of the whole app.
        policy=agent.policy or ("" if entry.path else entry.policy),
    )
