"""The requests with which a supervisor inspects and changes NATS servers."""

import asyncio
import contextlib
import json
import secrets
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from smartgw.features.gateways.local.keys import load_keys
from smartgw.features.gateways.local.nats_auth import admin_credentials
from smartgw.features.gateways.nats_plan import Group, Layout, Stream, peer_id, server_name
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw.state import jetstream
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import NatsRequester, NoResponders
from smartgw_hosts.nats_client.client import NatsClient, NatsUnavailable
from smartgw_hosts.nats_client.queue import Delivery
from smartgw_hosts.protocol.addresses import format_authority

NATS_ERRORS: Final = (NatsUnavailable, JetStreamError)
_CHUNK_BYTES: Final = 128 << 10
_CHUNK_RETRY_DELAYS: Final = (0.05, 0.2, 0.5, 1.0, 1.0)
_MAX_QUEUED_CHUNKS: Final = 1024
_CONNECT_TIMEOUT: Final = 2.0
_TRANSFER_TIMEOUT: Final = 30.0
_OFFLINE_NANOSECONDS: Final = 10 * 10**9
_STORAGE_FAILURES: Final = ("write error", "no space left", "meta layer is not running")
_END_OF_SNAPSHOT: Final = 204
_STREAM_ADVISORIES: Final = "$JS.EVENT.ADVISORY.STREAM.>"
"""NATS announces here that a stream was created or changed, or has elected or lost its leader."""


class NatsAdmin:
    """A connection to the server of the machine `target`. It reconnects until it is closed.

    Requests raise one of `NATS_ERRORS`.

    Args:
        system: Whether to use the system account, which manages servers, instead of the account
            that holds the buckets.
    """

    def __init__(self, machine: LocalMachine, target: Machine, *, system: bool) -> None:
        directory = machine.directory
        installation = machine.membership.installation
        self._server = server_name(target)
        if target.id == machine.record.id:
            address = machine.nats_local_address
        else:
            address = target.address_from(machine.record.cluster)
        self._client = NatsClient(
            [f"tls://{format_authority(address, target.ports.nats)}"],
            name=f"smartgw {machine.record.id} supervisor",
            credentials=lambda: admin_credentials(
                load_keys(directory), installation, system=system
            ),
            tls=lambda: ssl.create_default_context(cafile=directory.tls_roots),
            on_state=self._on_state,
            backoff=(0.1, 1.0),
            pinned=True,
        )
        self._requests = NatsRequester(self._client, "_INBOX.supervisor")
        # NATS delays a snapshot by two seconds if its subject has only a wildcard subscription.
        self._inbox = f"_INBOX.snapshot.{secrets.token_hex(8)}"
        self._chunks: asyncio.Queue[Delivery] = asyncio.Queue()  # bounded by NATS's flow control
        self._client.subscribe_raw(self._inbox, self._chunks.put_nowait, _MAX_QUEUED_CHUNKS)
        if not system:
            self._client.subscribe(_STREAM_ADVISORIES, lambda *_: machine.keep_awake())

    async def start(self) -> None:
        await self._client.start()

    async def close(self) -> None:
        await self._client.stop()

    def _on_state(self, connected: bool) -> None:
        if not connected:
            self._requests.fail_pending()

    @property
    def refused(self) -> bool:
        """Whether the server has proved its identity and rejected this machine's credentials."""
        return "authorization violation" in self._client.last_error.lower()

    async def call(self, operation: str, **request: object) -> dict[str, Any]:
        """Send a request to the JetStream API."""
        return await self._request(f"$JS.API.{operation}", json.dumps(request).encode())

    async def _request(self, subject: str, payload: bytes, timeout: float = 2.0) -> dict[str, Any]:
        if not self._client.connected:
            raise NatsUnavailable(self._client.last_error or "not connected yet")
        response = await self._requests.request(subject, payload, timeout=timeout)
        return jetstream.parse_response(response.payload)

    # ---- the system account ----

    async def _report(self, kind: str, server: str, **options: object) -> dict[str, Any]:
        """Request a monitoring report, such as JSZ, from the server with this name."""
        # PING reaches every server. A request to the connected server's ID goes no further.
        recipient = self._client.server_id if server == self._server else "PING"
        request = {"server_name": server, "exact_match": True, **options}
        subject = f"$SYS.REQ.SERVER.{recipient}.{kind}"
        return await self._request(subject, json.dumps(request).encode())

    async def layout(self) -> Layout:
        """Return the layout that the server advertises."""
        if not self._client.last_error:  # a new connection must not pass for a dead server
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CONNECT_TIMEOUT):
                    await self._client.wait_connected()
        report = await self._report("JSZ", self._server)
        return Layout(**json.loads(report["server"]["metadata"]["layout"]))

    async def storage_failure(self) -> str | None:
        """Return why JetStream needs a restart, if it does. Having no leader is not a reason."""
        if (await self._report("JSZ", self._server))["data"].get("disabled"):
            return "JetStream has disabled itself"
        health = await self._report("HEALTHZ", self._server, details=True)
        for entry in health["data"].get("errors") or ():
            error: str = entry.get("error", "")
            if any(text in error for text in _STORAGE_FAILURES):
                return error
        return None

    async def cluster(self) -> tuple[int | None, Group | None]:
        """Return the size of the cluster, and its servers if it has a leader."""
        report = await self._report("JSZ", self._server)
        cluster = report["data"].get("meta_cluster", {})
        size = cluster.get("cluster_size")
        if (leader := cluster.get("leader")) and leader != self._server:
            try:  # only the leader lists the servers
                report = await self._report("JSZ", leader)
            except NatsUnavailable:
                return size, None
            cluster = report["data"].get("meta_cluster", {})
        return size, _group(cluster) if cluster.get("leader") == report["server"]["name"] else None

    async def stored_streams(self, server: str) -> dict[str, dict[str, Any]]:
        """Return the `state` of each stream in one server's own store, by the stream's name."""
        report = await self._report("JSZ", server, accounts=True, streams=True)
        return {
            stream["name"]: stream["state"]
            for account in report["data"].get("account_details") or ()
            for stream in account.get("stream_detail") or ()
        }

    # ---- the account of the buckets ----

    async def streams(self) -> tuple[Stream, ...]:
        response = await self.call("STREAM.LIST")
        if missing := response.get("missing"):
            raise NatsUnavailable(f"no leader for {', '.join(missing)}")
        return tuple(
            Stream(
                name=info["config"]["name"],
                replicas=info["config"]["num_replicas"],
                group=_group(info.get("cluster", {})),
                changing="desired" in info.get("cluster", {}),
            )
            for info in response["streams"] or ()
        )

    async def scale(self, stream: str, replicas: int) -> None:
        info = await self.call(f"STREAM.INFO.{stream}")
        config = info["config"] | {"num_replicas": replicas}
        await self.call(f"STREAM.UPDATE.{stream}", **config)

    async def snapshot(self, stream: str, path: Path) -> dict[str, Any]:
        """Write a stream's messages to a file, and return its `config` and `state`."""
        while not self._chunks.empty():
            self._chunks.get_nowait()  # from an abandoned snapshot
        response = await self.call(
            f"STREAM.SNAPSHOT.{stream}",
            deliver_subject=self._inbox,
            no_consumers=True,
            chunk_size=_CHUNK_BYTES,
        )
        with await asyncio.to_thread(path.open, "wb") as file:
            while (chunk := await self._next_chunk()).payload:
                file.write(chunk.payload)
                if chunk.reply:
                    self._client.publish(chunk.reply, b"")
        code, text = jetstream.status(chunk.headers) or (_END_OF_SNAPSHOT, "")
        if code != _END_OF_SNAPSHOT:
            raise JetStreamError(0, f"the snapshot of {stream} failed: {text}")
        return {"config": response["config"], "state": response["state"]}

    async def _next_chunk(self) -> Delivery:
        try:
            async with asyncio.timeout(_TRANSFER_TIMEOUT):
                return await self._chunks.get()
        except TimeoutError:
            raise NatsUnavailable("the snapshot stalled") from None

    async def restore(self, snapshot: Mapping[str, Any], path: Path, replicas: int) -> None:
        """Create a stream from the result of `snapshot`. It is visible while it is incomplete."""
        config = {**snapshot["config"], "num_replicas": replicas}
        request = json.dumps({"config": config, "state": snapshot["state"]}).encode()
        response = await self._request(
            f"$JS.API.STREAM.RESTORE.{config['name']}", request, _TRANSFER_TIMEOUT
        )
        subject = response["deliver_subject"]
        with await asyncio.to_thread(path.open, "rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                reply = await self._send_chunk(subject, chunk)
                if reply.payload:
                    raise JetStreamError(0, reply.payload.decode(errors="replace")[:200])
        await self._request(subject, b"", _TRANSFER_TIMEOUT)

    async def _send_chunk(self, subject: str, chunk: bytes) -> Delivery:
        # Another server can accept a restore before this one has heard of its subscription.
        for delay in _CHUNK_RETRY_DELAYS:
            try:
                return await self._requests.request(subject, chunk, timeout=_TRANSFER_TIMEOUT)
            except NoResponders:
                await asyncio.sleep(delay)
        raise NatsUnavailable("no server receives the snapshot")


def _group(cluster: Mapping[str, Any]) -> Group:
    """Parse a Raft group as its leader reports it."""
    leader = peer_id(cluster["leader"]) if cluster.get("leader") else None
    own = frozenset(() if leader is None else (leader,))
    replicas = cluster.get("replicas") or ()
    return Group(
        leader=leader,
        members=own | {replica["peer"] for replica in replicas},
        current=own | {replica["peer"] for replica in replicas if replica.get("current")},
        online=own | {replica["peer"] for replica in replicas if _is_online(replica)},
    )


def _is_online(replica: Mapping[str, Any]) -> bool:
    # NATS takes a minute to mark a server as offline if it lost power without closing its routes.
    silence = replica.get("active", 0)
    in_contact = silence < _OFFLINE_NANOSECONDS if silence else replica.get("current", False)
    return bool(in_contact) and not replica.get("offline")
