"""Simulates thousands of hosts with real keys that announce at once and send heartbeats.

Run it with `python -m tests.bench.host_simulator PLAN.json`. All messages are signed in advance
for their send time, so the simulation uses little CPU during measurement. Challenges are answered
as they arrive. `./run bench many-hosts` measures the effect on the gateway.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any, ClassVar

import uvloop

from smartgw_hosts.protocol.challenge import ChallengeResponder
from smartgw_hosts.protocol.identity import Identity
from smartgw_hosts.protocol.messages import Description, Message, MessageKind, encode
from tests.bench.signer import Signer
from tests.support.gateway import Cluster, identity_of
from tests.support.servers import die_with, free_port

HEARTBEAT = 5.0
_PORTS = 4
_SLICES = 50


class HostSimulator:
    """The simulator process. Hosts announce at the Unix time `starts`, delayed by `ahead`."""

    def __init__(self, cluster: Cluster, ids: Sequence[str], rounds: int, ahead: float) -> None:
        """Start the process. Each host sends `rounds` heartbeats and then goes silent."""
        self._plan = cluster.nats.folder / "crowd.json"
        self._plan.write_text(
            json.dumps(
                {
                    "cluster": cluster.cluster_id,
                    "nats": cluster.nats.port,
                    "ids": ids,
                    "rounds": rounds,
                    "ahead": ahead,
                    "ports": [free_port() for _ in range(_PORTS)],
                }
            )
        )
        parent = os.getpid()
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.bench.host_simulator", str(self._plan)],
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=lambda: die_with(parent),
        )
        self.starts = float(self._line().removeprefix("starts "))

    def wait_until_verified(self) -> float:
        """Wait until all hosts are verified and return the seconds since the announcement."""
        return float(self._line().removeprefix("challenged "))

    def stop(self) -> None:
        """Stop the simulator process."""
        self._process.kill()
        self._process.communicate()

    def _line(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline()


class _TrackingSigner(Signer):
    """A signer that records which hosts have answered their challenge."""

    unproven: ClassVar[set[str]] = set()
    done: ClassVar[asyncio.Event] = asyncio.Event()

    def _challenge(
        self, method: bytes, target: bytes, headers: list[tuple[bytes, bytes]], body: bytes
    ) -> None:
        super()._challenge(method, target, headers, body)
        if self.unproven:
            with contextlib.suppress(ValueError, AttributeError):
                self.unproven.discard(json.loads(body)["host"])
            if not self.unproven:
                self.done.set()


def _signed_round(
    plan: dict[str, Any], identities: Sequence[Identity], starts: float, number: int
) -> list[bytes]:
    """Return the signed messages of one round. Round 0 contains the announcements."""
    out = []
    for index, (host_id, identity) in enumerate(zip(plan["ids"], identities, strict=True)):
        send_time = (
            starts if not number else starts + (number + index / len(identities)) * HEARTBEAT
        )
        message = Message(
            kind=MessageKind.HEARTBEAT if number else MessageKind.ANNOUNCE,
            host_id=host_id,
            boot=int(starts * 1000),
            sequence=number + 1,
            time_ms=int(send_time * 1000),
            description=Description(
                address=f"http://127.0.0.1:{plan['ports'][index % _PORTS]}",
                apps=(f"crowd-{index}",),
                key=identity.public_key,
                weight=100,
                region="somewhere",
                version="1.0",
            ),
        )
        subject, payload = encode(message, plan["cluster"], identity)
        out.append(b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload))
    return out


async def _send(writer: asyncio.StreamWriter, rounds: Sequence[list[bytes]], starts: float) -> None:
    """Announce all hosts at once, then spread each round of heartbeats over its interval."""
    await asyncio.sleep(max(0.0, starts - time.time()))
    writer.write(b"".join(rounds[0]))
    for number, messages in enumerate(rounds[1:], 1):
        size = -(-len(messages) // _SLICES)
        for part in range(_SLICES):
            due = starts + (number + part / _SLICES) * HEARTBEAT
            await asyncio.sleep(max(0.0, due - time.time()))
            writer.write(b"".join(messages[part * size : (part + 1) * size]))


async def _pong(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while line := await reader.readline():
        if line == b"PING\r\n":
            writer.write(b"PONG\r\n")


async def _drive(plan: dict[str, Any]) -> None:
    identities = [identity_of(host_id) for host_id in plan["ids"]]
    responders = {}
    for index, (host_id, identity) in enumerate(zip(plan["ids"], identities, strict=True)):
        address = {f"http://127.0.0.1:{plan['ports'][index % _PORTS]}"}
        responder = ChallengeResponder(identity, host_id, plan["cluster"], address.copy)
        responders[f"{plan['cluster']} {host_id}"] = responder
    loop = asyncio.get_running_loop()
    _TrackingSigner.unproven = set(plan["ids"])
    _TrackingSigner.done = asyncio.Event()
    for port in plan["ports"]:
        await loop.create_server(
            lambda: _TrackingSigner(responders), "127.0.0.1", port, backlog=4096
        )
    reader, writer = await asyncio.open_connection("127.0.0.1", plan["nats"])
    writer.write(b'CONNECT {"verbose":false,"pedantic":false,"name":"crowd"}\r\n')
    pong_task = asyncio.create_task(_pong(reader, writer))
    began = time.time()
    _signed_round(plan, identities, began, 0)
    elapsed = time.time() - began
    # Leave a margin in case the machine gets busier.
    starts = time.time() + 2 * elapsed * (plan["rounds"] + 1) + 1.0 + plan["ahead"]
    rounds = [
        _signed_round(plan, identities, starts, number) for number in range(plan["rounds"] + 1)
    ]
    if time.time() > starts - plan["ahead"]:
        raise RuntimeError("signing took longer than estimated")
    await asyncio.sleep(max(0.0, starts - plan["ahead"] - time.time()))
    print(f"starts {starts}", flush=True)
    send_task = asyncio.create_task(_send(writer, rounds, starts))
    await _TrackingSigner.done.wait()
    print(f"challenged {time.time() - starts:.2f}", flush=True)
    await asyncio.gather(send_task, pong_task)


if __name__ == "__main__":
    with open(sys.argv[1]) as file:
        uvloop.run(_drive(json.load(file)))
