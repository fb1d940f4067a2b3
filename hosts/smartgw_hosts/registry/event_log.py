"""Records all inputs to the host pool so that they can be replayed (contract 1.9).

Each line is a JSON array that starts with its kind and ends with a running checksum, which detects
changed, removed or reordered lines. A `begin` line holds the pool's complete state, so a recording
can start at any time.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass
from hashlib import sha256
from typing import Any, Final

from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.challenge import Proof, Verdict
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.messages import RejectionReason, SignedMessage
from smartgw_hosts.registry import serialize
from smartgw_hosts.registry.pool import Pool
from smartgw_hosts.registry.records import Action, KnownHost, PoolSettings

FORMAT: Final = 5
"""Version of the format. Raise it when the pool would process old recordings differently."""
CHECKSUM_DIGITS: Final = 16
"""Number of hex digits of the SHA-256 on each line. It detects damage, not forgery."""

MAX_TICK_GAP_SECONDS: Final = 10.0
"""Maximum time between recorded ticks. An idle tick is recorded once this has elapsed."""

Input = tuple[Any, ...]
"""A kind, the monotonic time and the arguments: see `RecordedPool`."""


class InvalidRecording(ValueError):
    """An invalid recording. The message names the line."""


class RecordedPool(Pool):
    """A pool that records each input before it processes it."""

    def __init__(
        self, cluster: str, settings: PoolSettings | None, on_input: Callable[[Input], None]
    ) -> None:
        super().__init__(cluster, settings)
        self._on_input = on_input
        self._last = 0.0
        self._last_tick = float("-inf")

    def receive(self, signed: SignedMessage, now: float, wall_ms: int) -> list[Action]:
        self._last = now
        self._on_input(("message", now, wall_ms, signed))
        return super().receive(signed, now, wall_ms)

    def refuse(self, reason: RejectionReason) -> None:
        self._on_input(("refused", self._last, reason))
        super().refuse(reason)

    def verdict(self, ticket: int, verdict: Verdict, now: float) -> list[Action]:
        self._on_input(("verdict", now, ticket, verdict.reason, verdict.detail))
        return super().verdict(ticket, verdict, now)

    def suspect(self, host_id: str, now: float) -> list[Action]:
        self._on_input(("suspect", now, host_id))
        return super().suspect(host_id, now)

    def enroll(self, enrollments: Iterable[Enrollment], now: float, wall_s: float) -> list[Action]:
        enrollments = tuple(enrollments)
        self._on_input(("enroll", now, wall_s, enrollments))
        return super().enroll(enrollments, now, wall_s)

    def restore(self, hosts: Iterable[KnownHost], now: float, wall_s: float) -> list[Action]:
        hosts = tuple(hosts)
        self._on_input(("restore", now, wall_s, hosts))
        return super().restore(hosts, now, wall_s)

    def tick(self, now: float, wall_s: float) -> list[Action]:
        # Idle ticks would bloat the recording, so keep only enough of them to track the time.
        if not self.idle(now, wall_s) or now >= self._last_tick + MAX_TICK_GAP_SECONDS:
            self._last_tick = now
            self._on_input(("tick", now, wall_s))
        self._last = now
        return super().tick(now, wall_s)

    def nats_lost(self, now: float) -> list[Action]:
        self._on_input(("bus_lost", now))
        return super().nats_lost(now)

    def nats_degraded(self, degraded: bool, now: float) -> list[Action]:
        self._on_input(("nats_degraded", now, degraded))
        return super().nats_degraded(degraded, now)

    def nats_answered(self, sent_at: float, now: float) -> list[Action]:
        self._on_input(("bus_answered", now, sent_at))
        return super().nats_answered(sent_at, now)

    def stalled(self, seconds: float, now: float) -> list[Action]:
        self._on_input(("stalled", now, seconds))
        return super().stalled(seconds, now)


def begin_entry(pool: Pool, now: float, wall: float, reason: str) -> Input:
    """Return the `begin` entry with the pool's current state."""
    settings = asdict(pool.settings)
    return ("begin", now, wall, FORMAT, pool.cluster, settings, pool.dump(), reason)


def recording_format(head: bytes) -> int | None:
    """Return a recording's format version from its first bytes, or None if it is not
    a recording.
    """
    match = re.match(rb'\["begin",[-0-9.e+]+,[-0-9.e+]+,([0-9]+),', head)
    return None if match is None else int(match[1])


def encode(entry: Input, previous_checksum: str) -> tuple[bytes, str]:
    """Return a line and its checksum, given the checksum of the previous line."""
    if entry[0] == "message":
        signed: SignedMessage = entry[3]
        subject, payload = messages.raw(signed)
        entry = (*entry[:3], subject, payload.decode())
    body = json.dumps(
        entry, default=serialize.to_jsonable, ensure_ascii=False, separators=(",", ":")
    )
    checksum = _checksum("" if entry[0] == "begin" else previous_checksum, body[:-1])
    return f'{body[:-1]},"{checksum}"]\n'.encode(), checksum


@dataclass(frozen=True, slots=True)
class RecordedInput:
    """One line of a recording. `line` counts from 1. `wall` is the approximate Unix time of the
    input.
    """

    line: int
    wall: float
    input: Input

    @property
    def kind(self) -> str:
        return str(self.input[0])

    @property
    def now(self) -> float:
        return float(self.input[1])


def read(lines: Iterable[bytes]) -> Iterator[RecordedInput]:
    """Yield the inputs of a recording in order. An incomplete last line is ignored.

    Raises:
        InvalidRecording: a line was changed, or there is no `begin` line.
    """
    previous_checksum, offset = "", 0.0
    for number, line in enumerate(lines, 1):
        if not line.endswith(b"\n"):
            return
        try:
            text = line.decode()
            value = json.loads(text)
            kind, checksum = value[0], value[-1]
            if number == 1 and kind != "begin":
                raise InvalidRecording("line 1: not the start of a recording")
            body = text[: -CHECKSUM_DIGITS - 5]
            if checksum != _checksum("" if kind == "begin" else previous_checksum, body):
                raise ValueError("checksum")
            if f'{body},"{checksum}"]\n' != text:
                raise ValueError("form")
            if kind in ("begin", "tick", "enroll", "restore"):
                offset = value[2] - value[1]
            elif kind == "message":
                offset = value[2] / 1000 - value[1]
            entry = RecordedInput(number, value[1] + offset, tuple(value[:-1]))
        except InvalidRecording:
            raise
        except (ValueError, TypeError, LookupError, RecursionError):
            raise InvalidRecording(
                f"line {number}: the line was modified, or earlier lines are missing"
            ) from None
        previous_checksum = checksum
        yield entry


class Player:
    """Replays a recording. `pool` is the state after the last entry."""

    def __init__(self) -> None:
        self.pool = Pool("")

    def play(self, entry: RecordedInput) -> list[Action]:
        """Process one entry. Return the actions of the pool.

        Raises InvalidRecording for an entry that this version cannot have written.
        """
        try:
            return self._dispatch(*entry.input)
        except InvalidRecording:
            raise
        except (ValueError, TypeError, LookupError, AttributeError) as error:
            raise InvalidRecording(
                f"line {entry.line}: cannot be replayed ({type(error).__name__}: {error})"
            ) from None

    def _dispatch(self, kind: str, now: float, *arguments: Any) -> list[Action]:
        pool = self.pool
        match kind, arguments:
            case "begin", (_, version, cluster, settings, dumped, _):
                if version != FORMAT:
                    raise InvalidRecording(
                        f"the recording has format {version}, but this version reads format "
                        f"{FORMAT}"
                    )
                self.pool = Pool.load(cluster, PoolSettings(**settings), dumped)
                return []
            case "message", (wall_ms, subject, payload):
                signed = messages.decode(subject, payload.encode(), cluster=pool.cluster)
                return pool.receive(signed, now, wall_ms)
            case "refused", (reason,):
                pool.refuse(RejectionReason(reason))
                return []
            case "verdict", (ticket, proof, detail):
                return pool.verdict(ticket, Verdict(Proof(proof), detail), now)
            case "suspect", (host_id,):
                return pool.suspect(host_id, now)
            case "enroll", (wall, enrollments):
                return pool.enroll(map(serialize.enrollment_from_json, enrollments), now, wall)
            case "restore", (wall, hosts):
                return pool.restore(map(serialize.known_host_from_json, hosts), now, wall)
            case "tick", (wall,):
                return pool.tick(now, wall)
            case "bus_lost", ():
                return pool.nats_lost(now)
            case "nats_degraded", (degraded,):
                return pool.nats_degraded(bool(degraded), now)
            case "bus_answered", (asked_at,):
                return pool.nats_answered(asked_at, now)
            case "stalled", (seconds,):
                return pool.stalled(seconds, now)
        raise ValueError(f"unknown input {kind}")


def _checksum(previous_checksum: str, body: str) -> str:
    return sha256(f"{previous_checksum}{body}".encode()).hexdigest()[:CHECKSUM_DIGITS]
