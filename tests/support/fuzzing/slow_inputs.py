"""A fuzzer that searches for inputs with a high CPU cost, for `./run bench parsing-cost`.

It starts from costly_inputs.py, keeps the inputs that cost the most for their length, and mutates
those.
"""

import random
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

from smartgw.base.jwks import parse_keys
from smartgw.proxy.auth.jwt import key_set
from tests.support.fuzzing import cost as work
from tests.support.fuzzing import costly_inputs as work_inputs
from tests.support.fuzzing.cost import MAX_COST, Meter
from tests.support.fuzzing.costly_inputs import Input
from tests.support.gateways.gateway import Cluster, identity_of
from tests.support.processes.servers import Nats

CORPUS_SIZE = 6
"""The number of inputs kept per length class."""
CONFIRMATION_RUNS = 3
"""Extra measurements that confirm the cost of an input before it is kept."""
FINAL_RUNS = 15
"""Final measurements of the costliest inputs, in case the machine was busy earlier."""
RESPONSE_TIMEOUT = 0.05
"""The response timeout in seconds, because many mutated requests are incomplete. The gateway's
background work during the wait adds about 10 ordinary requests.
"""
TIME_SLICE = 0.1
"""Seconds spent on one entry point before moving to the next."""
MAX_SHOWN_CHARS = 90


@dataclass(frozen=True, slots=True)
class Candidate:
    """An input with its CPU cost in seconds and the name of its seed."""

    cost: float
    data: bytes
    name: str


@dataclass(slots=True)
class EntryPoint:
    """An entry point being fuzzed.

    Attributes:
        separator: Splits an input into parts that are mutated one at a time. May be empty.
        max_bytes: The maximum input size.
        corpus: The costliest inputs, keyed by the bit length of their size.
    """

    name: str
    meter: Meter
    inputs: Iterable[Input]
    separator: bytes
    max_bytes: int
    corpus: dict[int, list[Candidate]] = field(default_factory=dict)
    tried: int = 0

    def try_input(self, data: bytes, name: str) -> None:
        """Measure an input and keep it if it is among the costliest."""
        self.tried += 1
        bucket = self.corpus.get(len(data).bit_length(), [])
        cost = self.meter.cost(data, 1)
        threshold = bucket[-1].cost if len(bucket) >= CORPUS_SIZE else 0.0
        for _ in range(CONFIRMATION_RUNS):
            if cost <= threshold:
                return
            cost = min(cost, self.meter.cost(data, 1))
        bucket = sorted((*bucket, Candidate(cost, data, name)), key=lambda corpus: -corpus.cost)
        self.corpus[len(data).bit_length()] = bucket[:CORPUS_SIZE]

    def worst(self) -> Candidate:
        """Remeasure the costliest inputs and return the worst."""
        ranked = sorted(
            (candidate for bucket in self.corpus.values() for candidate in bucket),
            key=lambda k: -k.cost,
        )
        remeasured = [
            Candidate(
                min(
                    candidate.cost, *(self.meter.cost(candidate.data, 3) for _ in range(FINAL_RUNS))
                ),
                *_data_and_name(candidate),
            )
            for candidate in ranked[:CORPUS_SIZE]
        ]
        return max(remeasured, key=lambda corpus: corpus.cost)


def _data_and_name(candidate: Candidate) -> tuple[bytes, str]:
    return candidate.data, candidate.name


class Mutator:
    """Generates new inputs by mutating existing ones."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._units = [
            *work_inputs.UNITS.values(),
            *(text.encode() for text in work_inputs.JSON_UNITS.values() if len(text) < 20),
            *(b"%", b"%25", b"%u0041", b"\xc0\xae", b"\\", b"../", b"\0", b"\xff\xff", b"\xc0\x0c"),
            *(b"xn--", b"=", b"*", b"[", b"]", b"{", b"}", b"#", b"?", b"/.well-known/smartgw"),
        ]

    def mutate(self, entry_point: EntryPoint) -> tuple[bytes, str]:
        """Return a mutation of a kept input, and the name of its seed."""
        rng = self._rng
        parent = rng.choice(rng.choice(list(entry_point.corpus.values())))
        other = rng.choice(rng.choice(list(entry_point.corpus.values())))
        data = parent.data
        for _ in range(rng.choice((1, 1, 2, 4))):
            data = self._changed(data, other.data, entry_point)
        return data[: entry_point.max_bytes], parent.name

    def _changed(self, data: bytes, other: bytes, entry_point: EntryPoint) -> bytes:
        if not entry_point.separator:
            return self._mutated(data, other, entry_point.max_bytes)
        parts, others = data.split(entry_point.separator), other.split(entry_point.separator)
        # The last two parts are the blank line and the body.
        index = self._rng.randrange(max(1, len(parts) - 2))
        begin = 1 + max(parts[index].find(sign) for sign in (b" ", b":"))
        room = entry_point.max_bytes - len(data) + len(parts[index])
        donor = self._rng.choice(others)
        parts[index] = parts[index][:begin] + self._mutated(parts[index][begin:], donor, room)
        return entry_point.separator.join(parts)

    def _mutated(self, data: bytes, other: bytes, max_bytes: int) -> bytes:
        rng = self._rng
        at, end = sorted((rng.randint(0, len(data)), rng.randint(0, len(data))))
        piece = rng.choice((rng.choice(self._units), data[at:end][:64], other[at:end][:64]))
        room = max(0, max_bytes - len(data)) // max(1, len(piece))
        kind = rng.randrange(5)
        if kind == 0:
            return data[:at] + piece * rng.choice((1, 2, 30, room)) + data[at:]
        if kind == 1:
            return data[:at] + piece * ((end - at) // max(1, len(piece))) + data[end:]
        if kind == 2:
            return data[:at] + data[end:]
        if kind == 3 and piece:
            return data.replace(piece[:1], rng.choice(self._units))[:max_bytes]
        return data[:at] + bytes((rng.randrange(256),)) + data[at + 1 :]


def make_entry_points(site: work.Site, rules_site: work.Site) -> list[EntryPoint]:
    """Return all entry points with their seed inputs. The second site's app has costly rules."""
    make_description, message = work.description, work_inputs.MESSAGE_BYTES
    make_app, record = work.app_record, work_inputs.RECORD_BYTES
    make_enrollment = work.enrollment_record
    messages = [
        *work_inputs.in_json(make_description, message),
        *work_inputs.apps(make_description, message),
    ]
    apps = [*work_inputs.in_json(make_app, record), *work_inputs.names(make_app, record)]
    hosts = [
        *work_inputs.in_json(make_enrollment, record),
        *work_inputs.apps(make_enrollment, record),
    ]
    keys = parse_keys(key_set((identity_of("issuer").public_key,)).encode())
    head, packet, token = work_inputs.HEAD_BYTES, work_inputs.PACKET_BYTES, work_inputs.TOKEN_BYTES
    requests, answers = work_inputs.requests(), work_inputs.responses()
    return [
        EntryPoint("requests", work.RequestMeter(site, RESPONSE_TIMEOUT), requests, b"\r\n", head),
        EntryPoint(
            "routes",
            work.RequestMeter(rules_site, RESPONSE_TIMEOUT),
            work_inputs.routed(),
            b"\r\n",
            head,
        ),
        EntryPoint("cookies", work.sticky_sessions(), work_inputs.COOKIES, b"\r\n", head),
        EntryPoint("answers", work.ResponseMeter(site, RESPONSE_TIMEOUT), answers, b"\r\n", head),
        EntryPoint("DNS over UDP", work.packets(tcp=False), work_inputs.PACKETS, b"", packet),
        EntryPoint("DNS over TCP", work.packets(tcp=True), work_inputs.PACKETS, b"", packet),
        EntryPoint(
            "messages from unenrolled hosts", work.signed_messages(), messages, b"", message
        ),
        EntryPoint(
            "messages of hosts", work.signed_messages(*work_inputs.PATTERNS), messages, b"", message
        ),
        EntryPoint("apps", work.records(work.APP_KEY), apps, b"", record),
        EntryPoint("enrollments", work.records(work.ENROLLMENT_KEY), hosts, b"", record),
        EntryPoint("credentials", work.tokens(keys), work_inputs.TOKENS, b"", token),
    ]


def fuzz(entry_points: Sequence[EntryPoint], seconds: float, seed: int) -> None:
    """Fuzz for `seconds`."""
    deadline = time.monotonic() + seconds
    for entry_point in entry_points:
        for candidate in entry_point.inputs:
            entry_point.try_input(candidate.make(candidate.max_bytes), candidate.name)
    mutator = Mutator(seed)
    while time.monotonic() < deadline:
        for entry_point in entry_points:
            slice_end = time.monotonic() + TIME_SLICE
            while time.monotonic() < slice_end:
                entry_point.try_input(*mutator.mutate(entry_point))


def print_listed_costs(entry_point: EntryPoint, plain: float) -> None:
    """Measure all listed inputs, and print the costliest and those that exceed a limit."""
    findings = list(work.measure_inputs(entry_point.meter, entry_point.inputs, plain))
    worst = max(findings, key=lambda finding: finding.full)
    print(f"{entry_point.name}: {len(findings)} inputs, at most {worst.full / plain:.1f}")
    print(f"  {worst.name}", flush=True)
    for finding in findings:
        if violation := finding.violation(plain):
            print(f"  over the limit: {violation}")


def print_fuzzed_cost(entry_point: EntryPoint, plain: float) -> None:
    """Print the costliest input that the fuzzer found."""
    worst = entry_point.worst()
    preview = repr(worst.data)[:MAX_SHOWN_CHARS]
    print(f"{entry_point.name}: {entry_point.tried} inputs, at most {worst.cost / plain:.1f}")
    print(f"  {len(worst.data)} bytes, derived from {worst.name}: {preview}", flush=True)


def measure(fuzz_seconds: float, seed: int) -> None:
    """Print the highest cost at each entry point, after fuzzing unless `fuzz_seconds` is 0."""
    with ExitStack() as stack:
        cluster = Cluster()
        stack.callback(cluster.stop)
        rules_cluster = Cluster(nats=stack.enter_context(Nats(jetstream=True)))
        stack.callback(rules_cluster.stop)
        site = work.Site(cluster)
        rules_site = work.Site(rules_cluster)
        rules_site.set_rules(work_inputs.costly_rules())
        entry_points = make_entry_points(site, rules_site)
        if fuzz_seconds:
            fuzz(entry_points, fuzz_seconds, seed)
        plain = site.plain()
        print(f"Costs are in ordinary requests of {plain * 1e6:.0f} us. The limit is {MAX_COST}.")
        for entry_point in entry_points:
            if fuzz_seconds:
                print_fuzzed_cost(entry_point, plain)
                entry_point.meter.close()
            else:
                print_listed_costs(entry_point, plain)
