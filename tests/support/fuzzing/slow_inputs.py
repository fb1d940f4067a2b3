"""A fuzzer that searches for inputs with a high CPU cost.

Usage: `python -m tests.support.fuzzing.slow_inputs [--seconds N] [--seed N] [--table]`. It starts
from costly_inputs.py, keeps the inputs that cost the most for their length, and mutates those. It
reports the worst input for each entry point in units of ordinary requests, and fails if any exceeds
45. `--table` measures all listed inputs without mutating them.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from smartgw.base.build import native

if __name__ == "__main__":
    # Like `smartgw`, install this before importing any module that may be compiled.
    native.install()

from smartgw.base.jwks import parse_keys
from smartgw.proxy.auth.jwt import key_set
from tests.support.fuzzing import cost as work
from tests.support.fuzzing import costly_inputs as work_inputs
from tests.support.fuzzing.cost import MOST, Meter
from tests.support.fuzzing.costly_inputs import Input
from tests.support.gateway import Cluster, identity_of
from tests.support.servers import Nats

KEPT = 6
"""The number of inputs kept per length class."""
SURE = 3
"""Extra measurements that confirm the cost of an input before it is kept."""
AGAIN = 15
"""Final measurements of the costliest inputs, in case the machine was busy earlier."""
WAIT = 0.05
"""The response timeout in seconds, because many mutated requests are incomplete. The gateway's
background work during the wait adds about 10 ordinary requests.
"""
TURN = 0.1
"""Seconds spent on one entry point before moving to the next."""
SHOWN = 90


@dataclass(frozen=True, slots=True)
class Kept:
    """An input with its CPU cost in seconds and the name of its seed."""

    cost: float
    data: bytes
    name: str


@dataclass(slots=True)
class Way:
    """An entry point being fuzzed.

    Attributes:
        separator: Splits an input into parts that are mutated one at a time. May be empty.
        max_bytes: The maximum input size.
        corpus: The costliest inputs, keyed by the bit length of their size.
    """

    name: str
    meter: Meter
    inputs: Iterable[Input]
    between: bytes
    most: int
    kept: dict[int, list[Kept]] = field(default_factory=dict)
    tried: int = 0

    def take(self, data: bytes, name: str) -> None:
        """Measure an input and keep it if it is among the costliest."""
        self.tried += 1
        rest = self.kept.get(len(data).bit_length(), [])
        cost = self.meter.cost(data, 1)
        least = rest[-1].cost if len(rest) >= KEPT else 0.0
        for _ in range(SURE):
            if cost <= least:
                return
            cost = min(cost, self.meter.cost(data, 1))
        rest = sorted((*rest, Kept(cost, data, name)), key=lambda kept: -kept.cost)
        self.kept[len(data).bit_length()] = rest[:KEPT]

    def worst(self) -> Kept:
        """Remeasure the costliest inputs and return the worst."""
        found = sorted((one for rest in self.kept.values() for one in rest), key=lambda k: -k.cost)
        again = [
            Kept(min(one.cost, *(self.meter.cost(one.data, 3) for _ in range(AGAIN))), *_what(one))
            for one in found[:KEPT]
        ]
        return max(again, key=lambda kept: kept.cost)


def _what(kept: Kept) -> tuple[bytes, str]:
    return kept.data, kept.name


class Mutation:
    """Generates new inputs by mutating existing ones."""

    def __init__(self, seed: int) -> None:
        self._chance = random.Random(seed)
        self._units = [
            *work_inputs.UNITS.values(),
            *(text.encode() for text in work_inputs.JSON_UNITS.values() if len(text) < 20),
            *(b"%", b"%25", b"%u0041", b"\xc0\xae", b"\\", b"../", b"\0", b"\xff\xff", b"\xc0\x0c"),
            *(b"xn--", b"=", b"*", b"[", b"]", b"{", b"}", b"#", b"?", b"/.well-known/smartgw"),
        ]

    def of(self, way: Way) -> tuple[bytes, str]:
        """Return a mutation of a kept input, and the name of its seed."""
        chance = self._chance
        parent = chance.choice(chance.choice(list(way.kept.values())))
        other = chance.choice(chance.choice(list(way.kept.values())))
        data = parent.data
        for _ in range(chance.choice((1, 1, 2, 4))):
            data = self._changed(data, other.data, way)
        return data[: way.most], parent.name

    def _changed(self, data: bytes, other: bytes, way: Way) -> bytes:
        if not way.between:
            return self._mutated(data, other, way.most)
        parts, others = data.split(way.between), other.split(way.between)
        # The last two parts are the blank line and the body.
        place = self._chance.randrange(max(1, len(parts) - 2))
        begin = 1 + max(parts[place].find(sign) for sign in (b" ", b":"))
        room = way.most - len(data) + len(parts[place])
        there = self._chance.choice(others)
        parts[place] = parts[place][:begin] + self._mutated(parts[place][begin:], there, room)
        return way.between.join(parts)

    def _mutated(self, data: bytes, other: bytes, most: int) -> bytes:
        chance = self._chance
        at, end = sorted((chance.randint(0, len(data)), chance.randint(0, len(data))))
        piece = chance.choice((chance.choice(self._units), data[at:end][:64], other[at:end][:64]))
        room = max(0, most - len(data)) // max(1, len(piece))
        kind = chance.randrange(5)
        if kind == 0:
            return data[:at] + piece * chance.choice((1, 2, 30, room)) + data[at:]
        if kind == 1:
            return data[:at] + piece * ((end - at) // max(1, len(piece))) + data[end:]
        if kind == 2:
            return data[:at] + data[end:]
        if kind == 3 and piece:
            return data.replace(piece[:1], chance.choice(self._units))[:most]
        return data[:at] + bytes((chance.randrange(256),)) + data[at + 1 :]


def ways(site: work.Site, ruled: work.Site) -> list[Way]:
    """Return all entry points with their seed inputs. The second site's app has costly rules."""
    described, message = work.description, work_inputs.MESSAGE_BYTES
    registered, record = work.app_record, work_inputs.RECORD_BYTES
    enrolled = work.enrollment_record
    said = [*work_inputs.in_json(described, message), *work_inputs.apps(described, message)]
    apps = [*work_inputs.in_json(registered, record), *work_inputs.names(registered, record)]
    hosts = [*work_inputs.in_json(enrolled, record), *work_inputs.apps(enrolled, record)]
    keys = parse_keys(key_set((identity_of("issuer").public_key,)).encode())
    head, packet, token = work_inputs.HEAD_BYTES, work_inputs.PACKET_BYTES, work_inputs.TOKEN_BYTES
    requests, answers = work_inputs.requests(), work_inputs.answers()
    return [
        Way("requests", work.Asked(site, WAIT), requests, b"\r\n", head),
        Way("routes", work.Asked(ruled, WAIT), work_inputs.routed(), b"\r\n", head),
        Way("cookies", work.kept_callers(), work_inputs.COOKIES, b"\r\n", head),
        Way("answers", work.Answered(site, WAIT), answers, b"\r\n", head),
        Way("DNS over UDP", work.packets(tcp=False), work_inputs.PACKETS, b"", packet),
        Way("DNS over TCP", work.packets(tcp=True), work_inputs.PACKETS, b"", packet),
        Way("messages of strangers", work.signed_messages(), said, b"", message),
        Way("messages of hosts", work.signed_messages(*work_inputs.PATTERNS), said, b"", message),
        Way("apps", work.records(work.APP_KEY), apps, b"", record),
        Way("enrollments", work.records(work.ENROLLMENT_KEY), hosts, b"", record),
        Way("credentials", work.tokens(keys), work_inputs.TOKENS, b"", token),
    ]


def table(found: Iterable[Way], plain: float) -> int:
    """Measure all listed inputs, print violations and the costliest, and count violations."""
    faults = 0
    for way in found:
        findings = list(work.look_at_all(way.meter, way.inputs, plain))
        for finding in findings:
            if fault := finding.fault(plain):
                faults += 1
                print(f"{way.name}: {fault}", flush=True)
        most = max(findings, key=lambda finding: finding.whole)
        print(f"{way.name}: {len(findings)} inputs, at most {most.whole / plain:.1f}: {most.name}")
    return faults


def fuzz(found: Sequence[Way], seconds: float, seed: int) -> None:
    """Fuzz for `seconds`."""
    ends = time.monotonic() + seconds
    for way in found:
        for one in way.inputs:
            way.take(one.make(one.max_bytes), one.name)
    mutation = Mutation(seed)
    while time.monotonic() < ends:
        for way in found:
            turn = time.monotonic() + TURN
            while time.monotonic() < turn:
                way.take(*mutation.of(way))


def main(argv: Sequence[str]) -> int:
    """Run the fuzzer. Return 0 if no input is too costly."""
    parser = argparse.ArgumentParser("slow_inputs", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--table", action="store_true", help="measure the table only")
    args = parser.parse_args(argv)
    seed = random.SystemRandom().getrandbits(32) if args.seed is None else args.seed
    cluster, stored = Cluster(), Cluster(nats=Nats(jetstream=True).start())
    try:
        site, ruled = work.Site(cluster), work.Site(stored)
        ruled.rule(work_inputs.hard_rules())
        plain = site.plain()
        found = ways(site, ruled)
        if args.table:
            faults = table(found, plain)
        else:
            print(f"seed {seed}", flush=True)
            fuzz(found, args.seconds, seed)
            plain = max(plain, site.plain())
            faults = 0
            for way in found:
                worst = way.worst()
                cost = worst.cost / plain
                faults += cost > MOST
                shown = repr(worst.data)[:SHOWN]
                print(f"{way.name}: {way.tried} tried; {cost:.1f} plain requests for")
                print(f"  {len(worst.data)} bytes, derived from {worst.name}: {shown}")
            for way in found:
                way.meter.close()
        print(f"a plain request costs {plain * 1e6:.0f} us; {faults} inputs cost too much")
    finally:
        cluster.stop()
        stored.stop()
        stored.nats.stop()
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
