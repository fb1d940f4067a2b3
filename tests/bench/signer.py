"""The upstream's companion, which announces hosts, answers challenges, and echoes messages.

`python -m tests.bench.signer PLAN.json` runs until it is stopped, and creates PLAN.ready once all
hosts are announced. nginx serves the measured requests and passes only challenges to this process.
Large groups of hosts are announced gradually to avoid overloading the gateway.
"""

import asyncio
import base64
import contextlib
import hashlib
import json
import re
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, cast

import uvloop

from smartgw_hosts import keyfile
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.protocol.challenge import PATH, ChallengeResponder
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.messages import Description, Message, MessageKind, encode
from smartgw_hosts.protocol.refusals import ChallengeRefusal, error_body
from tests.bench.cases import MESSAGE_BYTES
from tests.bench.websocket import HEAD_BYTES

_GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455 1.3
_MASK_BYTES = 4
_FRAME = HEAD_BYTES + _MASK_BYTES + MESSAGE_BYTES


MAX_UNVERIFIED = 900
"""The maximum number of announced but unverified hosts. Must be below discovery.max_provisional."""
_PROGRESS_TIMEOUT = 20.0


@dataclass(frozen=True, slots=True)
class AnnouncedHost:
    """A host that is announced and sends heartbeats while the process runs."""

    cluster: str
    host_id: str
    address: str
    apps: Sequence[str]
    key_file: str


@dataclass(frozen=True, slots=True)
class HostGroupPlan:
    """Hosts that are announced once to the gateway whose internal listener is `gateway`."""

    cluster: str
    addresses: list[str]
    apps: list[list[str]]
    gateway: str


class Signer(asyncio.Protocol):
    """A connection that answers challenges, or echoes messages after an upgrade."""

    def __init__(self, responders: Mapping[str, ChallengeResponder]) -> None:
        self._responders = responders
        self._transport: asyncio.Transport
        self._buffer = b""
        self._echoing = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if self._echoing:
            self._echo()
        else:
            self._requests()

    def _requests(self) -> None:
        while (end := self._buffer.find(b"\r\n\r\n")) >= 0 and not self._echoing:
            line, *lines = self._buffer[:end].split(b"\r\n")
            headers = [
                (name, value.strip()) for name, _, value in (x.partition(b":") for x in lines)
            ]
            headers_by_name = {name.lower(): value for name, value in headers}
            stop = end + 4 + int(headers_by_name.get(b"content-length", b"0"))
            if len(self._buffer) < stop:
                return
            body, self._buffer = self._buffer[end + 4 : stop], self._buffer[stop:]
            method, target, _ = line.split(b" ")
            if target == PATH:
                self._challenge(method, target, headers, body)
            elif headers_by_name.get(b"upgrade", b"").lower() == b"websocket":
                self._upgrade(headers_by_name[b"sec-websocket-key"])
            else:
                self._respond(404, b"{}")

    def _challenge(
        self, method: bytes, target: bytes, headers: list[tuple[bytes, bytes]], body: bytes
    ) -> None:
        with contextlib.suppress(ValueError, AttributeError):
            challenge = json.loads(body)
            responder = self._responders.get(f"{challenge.get('cluster')} {challenge.get('host')}")
            if responder is not None:
                now, now_ms = time.monotonic(), time.time_ns() // 1_000_000
                self._respond(*responder.answer(method, target, headers, body, now, now_ms)[:2])
                return
        self._respond(403, error_body(403, ChallengeRefusal.WRONG_HOST, "no such host here"))

    def _respond(self, status: int, body: bytes) -> None:
        self._transport.write(
            b"HTTP/1.1 %d \r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"
            % (status, len(body), body)
        )

    def _upgrade(self, key: bytes) -> None:
        accept = base64.b64encode(hashlib.sha1(key + _GUID, usedforsecurity=False).digest())
        self._echoing = True
        self._transport.write(
            b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Accept: %b\r\n\r\n" % accept
        )

    def _echo(self) -> None:
        """Echo each message. Our client's frames have a fixed size and an all-zero mask."""
        frame_count = len(self._buffer) // _FRAME
        frames = (self._buffer[n * _FRAME : (n + 1) * _FRAME] for n in range(frame_count))
        out = b"".join(bytes([frame[0], frame[1] & 0x7F]) + frame[6:] for frame in frames)
        self._buffer = self._buffer[frame_count * _FRAME :]
        self._transport.write(out)


class HostGroup:
    """Many hosts with individual keys, announced once at the rate they are verified."""

    def __init__(
        self, plan: HostGroupPlan, nats: NatsClient, responders: dict[str, ChallengeResponder]
    ) -> None:
        self._plan = plan
        self._nats = nats
        self._identities = [_identity(plan.cluster, number) for number in range(len(plan.apps))]
        self._boot = time.time_ns() // 1_000_000
        self._sequence = 0
        for number, identity in enumerate(self._identities):
            get_addresses = partial(tuple, (plan.addresses[number],))
            responder = ChallengeResponder(identity, _host_id(number), plan.cluster, get_addresses)
            responders[f"{plan.cluster} {_host_id(number)}"] = responder

    async def announce(self) -> None:
        """Announce all hosts and wait until the gateway routes to them. Raises RuntimeError."""
        healthy, announced, progress = 0, 0, time.monotonic()
        # The gateway accepts clients before it connects to NATS.
        while not await self._metric("smartgw_nats_connected"):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        while healthy < len(self._identities):
            limit = min(healthy + MAX_UNVERIFIED, len(self._identities))
            while announced < limit and self._publish(announced):
                announced += 1
            await asyncio.sleep(0.1)
            before, healthy = healthy, await self._metric('smartgw_hosts{state="healthy"}')
            if healthy > before:
                progress = time.monotonic()
            elif time.monotonic() - progress > _PROGRESS_TIMEOUT:
                raise RuntimeError(f"{healthy} of {len(self._identities)} hosts became healthy")

    def _publish(self, number: int) -> bool:
        """Announce a host. Return False if the send buffer is full, as with 1,000 apps per host."""
        self._sequence += 1
        identity = self._identities[number]
        message = Message(
            kind=MessageKind.ANNOUNCE,
            host_id=_host_id(number),
            boot=self._boot,
            sequence=self._sequence,
            time_ms=time.time_ns() // 1_000_000,
            description=Description(
                address=self._plan.addresses[number],
                apps=tuple(self._plan.apps[number]),
                key=identity.public_key,
                weight=100,
                region="",
                version="",
            ),
        )
        return self._nats.publish(*encode(message, self._plan.cluster, identity))

    async def _metric(self, name: str) -> int:
        """Return a gateway metric, or 0 if the gateway is not responding yet."""
        host, port = self._plan.gateway.split(":")
        text = ""
        with contextlib.suppress(OSError):
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")
            text = (await reader.read()).decode()
            writer.close()
        match = re.search(rf"^{re.escape(name)} (\S+)", text, re.MULTILINE)
        return 0 if match is None else int(float(match[1]))


def group_enrollments(cluster: str, count: int) -> list[Enrollment]:
    """Return the enrollments of the hosts in a `HostGroup`."""
    return [
        Enrollment(_host_id(number), _identity(cluster, number).public_key, cluster, ("*",))
        for number in range(count)
    ]


def _identity(cluster: str, number: int) -> Identity:
    return Identity.from_seed(hashlib.sha256(f"{cluster} {number}".encode()).digest())


def _host_id(number: int) -> str:
    return f"host-{number}"


async def serve(plan: Mapping[str, Any], ready: Callable[[], None]) -> None:
    """Run the plan, and call `ready` once all hosts are announced."""
    responders: dict[str, ChallengeResponder] = {}
    loop = asyncio.get_running_loop()
    await loop.create_server(lambda: Signer(responders), "127.0.0.1", plan["port"], backlog=4096)
    nats_servers: Sequence[str] = [plan["nats"]]
    async with contextlib.AsyncExitStack() as stack:
        for host in (AnnouncedHost(**values) for values in plan["hosts"]):
            agent = HostAgent(
                cluster=host.cluster,
                host_id=host.host_id,
                identity=keyfile.load(Path(host.key_file)),
                address=host.address,
                apps=host.apps,
                nats_servers=nats_servers,
            )
            responders[f"{host.cluster} {host.host_id}"] = agent.responder
            await stack.enter_async_context(agent)
        if plan["crowds"]:
            up = asyncio.Event()
            nats = NatsClient(nats_servers, name="crowd", on_state=lambda connected: up.set())
            await nats.start()
            stack.push_async_callback(nats.stop)
            await up.wait()
            for group in plan["crowds"]:
                await HostGroup(HostGroupPlan(**group), nats, responders).announce()
        ready()
        await asyncio.Event().wait()


if __name__ == "__main__":
    path = Path(sys.argv[1])
    uvloop.run(serve(json.loads(path.read_text()), path.with_suffix(".ready").touch))
