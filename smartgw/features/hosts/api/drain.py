"""The API operations that drain a gateway or a host in any cluster."""

import secrets
from dataclasses import replace
from typing import Final

from pydantic import Field

from smartgw.base.encryption import DecryptionError
from smartgw.control.api import models
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.relay import ReadCall
from smartgw.control.api.resources import conflict_error, require_encryptor
from smartgw.control.api.responses import ApiError, not_stored, state_conflict
from smartgw.control.context import Context
from smartgw.features.hosts.api.hosts import HostsApi, unknown_host
from smartgw.features.hosts.in_flight import GatewayRequests, InFlightCounter, last_host_warning
from smartgw.features.hosts.known_hosts import KnownHosts
from smartgw.features.hosts.records import DRAINS, MAX_DRAINS, HostDrain, HostId
from smartgw.state.interface import ChangeRefused, Conflict, Intent, StateStore, StateUnavailable
from smartgw_hosts.tunnel.inventory import split_host_id

CONFIRM_SECONDS: Final = 5.0
"""How long to wait for all gateways to apply a host drain."""


class DrainWrite(models.Model):
    """The gateway or host to drain or undrain."""

    gateway: str | None = Field(
        default=None,
        min_length=1,
        max_length=200,
        examples=[None],
        description="The gateway to drain, as `cluster/id`. Defaults to this gateway.",
    )
    host: HostId | None = Field(
        default=None,
        examples=["shop-1"],
        description=(
            "The host to drain. Draining an agent drains all of its containers. Omit the host to "
            "drain the gateway."
        ),
    )
    cluster: models.Id | None = Field(
        default=None,
        description=(
            "The host's cluster. Defaults to the cluster that has the host, preferring the local "
            "cluster."
        ),
    )
    undo: bool = Field(default=False, description="Whether to undo the drain.")


class DrainResult(models.Model):
    """The result of a drain: `phase` for a gateway, or `drained` for a host."""

    phase: str | None = Field(default=None, examples=["unready"])
    host: str | None = Field(default=None, examples=["shop-1"])
    cluster: str | None = Field(default=None, examples=["eu-1"])
    drained: bool | None = Field(default=None, examples=[True])
    shared: bool | None = Field(
        default=None,
        examples=[True],
        description="False if the drain cannot be stored, so only this gateway is affected.",
    )
    pending: list[str] | None = Field(
        default=None, examples=[[]], description="Gateways that have not confirmed the change yet."
    )


class DrainQuery(models.Model):
    """Selects the cluster of a drained host."""

    cluster: models.Id | None = Field(
        default=None, description="The host's cluster, if several have this host ID."
    )


class DrainProgress(models.Model):
    """The requests that a host still has in flight."""

    drained: bool = Field(description="Whether the host is out of rotation.")
    idle: bool = Field(
        description="Whether every gateway has applied the drain, and has no request at the host."
    )
    requests: int = Field(examples=[3], description="Includes streams and WebSockets.")
    websockets: int = Field(examples=[1])
    confirmed: bool = Field(
        description="False if a gateway may have requests that are not counted."
    )
    warning: str | None = Field(
        examples=[None],
        description="Names the apps that have no other host. It is also set before the drain.",
    )
    gateways: list[GatewayRequests] = Field(
        description="The gateways of the host's cluster, except remote gateways."
    )


class _RelayedDrain(models.Model):
    """A drain request from another gateway. Without a `command`, it asks for the challenge."""

    command: str = ""


class DrainApi(Endpoints, tag="gateway"):
    """Drains gateways and hosts."""

    def __init__(self, gateway: Context, hosts: KnownHosts) -> None:
        self._gateway = gateway
        self._hosts = hosts
        self._cluster = gateway.settings.cluster
        self._challenge = secrets.token_hex()
        self._in_flight = InFlightCounter(gateway, hosts)
        self._relayed = replace(self.operations["drain"], query=_RelayedDrain)
        gateway.api.relay.register(self._relayed, self._answer_relayed)

    @endpoint(
        "POST",
        "/api/v3/drain",
        ResponseSpec(200, "The drain has started or completed.", DrainResult),
        ResponseSpec(404, "The gateway or host was not found."),
        ResponseSpec(409, "The gateway is shutting down, or `cluster` is required."),
        ResponseSpec(503, "The gateway or the shared state is unavailable."),
        stateless=True,
    )
    async def drain(self, call: ApiRequest, body: DrainWrite) -> Reply:
        """Drain or undrain a gateway or a host.

        This operation is idempotent. A gateway drain lasts until the gateway restarts. A host drain
        is stored in the shared state and applies on every gateway until it is undone, or until the
        host's ephemeral enrollment ends.
        """
        if body.host is not None and body.gateway is not None:
            message = "gateway: cannot be used together with host"
            raise ApiError(400, "bad_parameter", message, pointer="/gateway")
        if body.host is not None:
            drain = await self._locate(body.host, body.cluster, may_be_gone=body.undo)
            return await self._drain_host(call, drain, undo=body.undo)
        if body.cluster is not None:
            raise ApiError(
                400,
                "bad_parameter",
                "cluster: can only be used together with host",
                pointer="/cluster",
            )
        action = "drain.undo" if body.undo else "drain"
        if body.gateway is None or body.gateway == self._gateway.api.relay.own_name:
            phases = await self._drain_self(undo=body.undo)
        else:
            phases = await self._drain_other(body.gateway, action)
        result = {"phase": phases["after"]}
        # Clients repeat the request to wait for the drain, which changes nothing.
        if phases["before"] != phases["after"]:
            subject = {"target_gateway": body.gateway} if body.gateway else {}
            before = {"phase": phases["before"]}
            await self._gateway.audit.record(call, action, subject, before, result)
        return Reply(result)

    @endpoint(
        "GET",
        "/api/v3/hosts/{host_id}/drain",
        DrainProgress,
        ResponseSpec(404, "The host was not found."),
        ResponseSpec(409, "`cluster` is required."),
    )
    async def read_host_drain(self, call: ApiRequest, query: DrainQuery) -> Reply:
        """Get the progress of a host's drain.

        Counts the host's requests on every gateway. After draining a host, wait for `idle` before
        you stop it. Sticky sessions can still send requests to an idle host.
        """
        drain = await self._locate(call.path["host_id"], query.cluster, may_be_gone=True)
        gateways = await self._in_flight.count(drain)
        requests = sum(entry.requests for entry in gateways)
        confirmed = bool(gateways) and not any(entry.unconfirmed for entry in gateways)
        progress = DrainProgress(
            drained=self._is_drained(drain),
            idle=confirmed and not requests,
            requests=requests,
            websockets=sum(entry.websockets for entry in gateways),
            confirmed=confirmed,
            warning=last_host_warning(gateways),
            gateways=gateways,
        )
        return Reply(progress)

    def _is_drained(self, drain: HostDrain) -> bool:
        if self._is_local(drain) and self._hosts.is_drained(drain.host_id):
            return True
        agent_drain = replace(drain, host_id=split_host_id(drain.host_id)[0])
        records = self._gateway.state.records
        return drain.key in records or agent_drain.key in records

    async def _drain_self(self, *, undo: bool) -> dict[str, str]:
        """Return this gateway's phases `before` and `after` the change. Raises ApiError."""
        leaving = self._gateway.drain
        before = leaving.phase.value
        if not undo:
            await leaving.begin()
        elif not await leaving.undo():
            raise ApiError(
                409, "shutting_down", "the gateway is shutting down, which cannot be undone"
            )
        return {"before": before, "after": leaving.phase.value}

    async def _drain_other(self, name: str, action: str) -> dict[str, str]:
        """Run `_drain_self` on another gateway.

        Relayed queries can be replayed, and are unsigned in a cluster without a key. The command is
        therefore encrypted and bound to a single-use challenge from the other gateway.
        """
        relay = self._gateway.api.relay
        challenge = (await relay.forward(name, self._relayed, {}, {})).body["challenge"]
        encryptor = require_encryptor(self._gateway.settings)
        command = encryptor.seal(f"drain {name} {challenge}", action.encode())
        return dict((await relay.forward(name, self._relayed, {}, {"command": command})).body)

    async def _answer_relayed(self, call: ReadCall) -> Reply:
        if not call.query.command:
            return Reply({"challenge": self._challenge})
        name = self._gateway.api.relay.own_name
        encryptor = require_encryptor(self._gateway.settings)
        try:
            action = encryptor.open(f"drain {name} {self._challenge}", call.query.command)
        except DecryptionError:
            raise state_conflict(
                f"gateway {name} cannot authenticate the request; try again, and check that all "
                "gateways have the same encryption.key_file"
            ) from None
        self._challenge = secrets.token_hex()
        return Reply(await self._drain_self(undo=action == b"drain.undo"))

    async def _drain_host(self, call: ApiRequest, drain: HostDrain, *, undo: bool) -> Reply:
        host = self._hosts.find(drain.host_id) if self._is_local(drain) else None
        before = None if host is None else {"state": str(host.state)}
        shared = await self._apply(drain, call.intent, undo=undo)
        result = {"host": drain.host_id, "cluster": drain.cluster, "drained": not undo}
        action = "drain.undo" if undo else "drain"
        subject = {"host_id": drain.host_id}
        await self._gateway.audit.record(call, action, subject, before, result)
        pending = await self._wait_for_confirmations(drain) if shared else []
        return Reply({**result, "shared": shared, "pending": pending})

    def _is_local(self, drain: HostDrain) -> bool:
        return drain.cluster == self._cluster

    async def _locate(self, host_id: str, cluster: str | None, *, may_be_gone: bool) -> HostDrain:
        """Find a host's cluster, preferring the local cluster. Raises ApiError."""
        durable = self._gateway.store
        drains = [] if durable is None else [*durable.state.listed_records(DRAINS, HostDrain)]
        # A drain can be watched and undone even when its host is gone.
        clusters = {entry.cluster for entry in drains if may_be_gone and entry.host_id == host_id}
        if self._hosts.find(host_id) is not None:
            clusters.add(self._cluster)
        if (cluster or self._cluster) in clusters:
            return HostDrain(cluster or self._cluster, host_id)
        if cluster is not None or not clusters:
            answers = await self._gateway.api.relay.query_all(
                HostsApi.operations["read_host"], {"host_id": host_id}
            )
            clusters = {name.partition("/")[0] for name, host in answers.items() if host}
        if cluster is not None:
            clusters &= {cluster}
        if not clusters:
            raise unknown_host(host_id)
        if len(clusters) > 1:
            names = ", ".join(sorted(clusters))
            raise ApiError(
                409,
                "ambiguous_host",
                f"host {host_id} exists in several clusters ({names}); choose one with --cluster",
                pointer="/cluster",
            )
        return HostDrain(clusters.pop(), host_id)

    async def _apply(self, drain: HostDrain, intent: Intent, *, undo: bool) -> bool:
        """Store a drain or remove it. Return False if it applies to this gateway only."""
        durable = self._gateway.store
        shared = False
        if durable is not None:
            try:
                await _store_drain(durable, drain, intent, undo=undo)
                shared = True
            except StateUnavailable as error:
                # An operator must be able to drain a bad host even during a NATS outage.
                if not self._is_local(drain) or durable.state.record(drain.key) is not None:
                    raise not_stored(error) from None
            except ChangeRefused as rejection:
                # The same applies during an upgrade and while the bucket is missing.
                is_temporary = rejection.reason in ("gateway_too_old", "bucket_lost")
                if not (is_temporary and self._is_local(drain)):
                    raise
        if self._is_local(drain) and (undo or not shared):
            self._hosts.drain(drain.host_id, undo=undo)
        return shared

    async def _wait_for_confirmations(self, drain: HostDrain) -> list[str]:
        """Wait for confirmations, and return the unconfirmed gateways in the host's cluster."""
        durable = self._gateway.store
        assert durable is not None
        answers = await self._gateway.acks.wait(durable.state.generation, CONFIRM_SECONDS)
        remote = {
            entry.report.name
            for entry in self._gateway.heartbeat.presence()
            if entry.report.tenants
        }
        waiting = {*answers.silent, *answers.refused} - remote
        return sorted(name for name in waiting if name.startswith(f"{drain.cluster}/"))


async def _store_drain(
    durable: StateStore, drain: HostDrain, intent: Intent, *, undo: bool
) -> None:
    """Write or delete the record of a drain. Raises StateUnavailable, ChangeRefused, ApiError."""
    desired = durable.state
    if not undo and drain.key not in desired.records and len(desired.listed(DRAINS)) >= MAX_DRAINS:
        raise ApiError(
            409,
            "too_many_records",
            f"the limit of {MAX_DRAINS:,} drained hosts has been reached; undrain hosts that no "
            "longer exist",
        )
    try:
        if undo:
            await durable.delete(drain.key, intent=intent)
        else:
            await durable.write(drain, intent=intent)
    except Conflict:
        raise conflict_error() from None
