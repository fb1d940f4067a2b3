"""Measures the CPU cost of the inputs in costly_inputs.py, in units of ordinary requests.

Each meter covers one entry point. An input is too costly if it takes more than 45 ordinary
requests, or if doubling its size more than doubles the work. Only CPU time is measured, and the
minimum of several measurements is used to filter out machine noise.
"""

import json
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from smartgw.base.jwks import KeySet
from smartgw.features.apps.records import register
from smartgw.features.hosts.registry.pool import Pool
from smartgw.features.kinds import load_kinds
from smartgw.proxy.auth.jwt import Issuer, Role, extract_bearer_token, verify_token
from smartgw.proxy.sticky import StickySessions, strip_gateway_cookies
from smartgw.routing.app_config import AppConfig, Sticky, StickyBy
from smartgw.routing.snapshot import VirtualHost
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.kinds import encode
from smartgw.transport.headers import request_names
from smartgw_dns.respond import Responder
from smartgw_dns.zones import master
from smartgw_hosts.http.heads import HeadLimits, parse_request
from smartgw_hosts.http.syntax import MessageRefused
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import encode64
from tests.bench import proc
from tests.support.apps.upstreams import Connection
from tests.support.clients.raw_http import Downstream, InvalidResponse
from tests.support.fuzzing import costly_inputs as work_inputs
from tests.support.fuzzing.costly_inputs import APP, GATEWAY_HOSTNAME, Input, request
from tests.support.fuzzing.dns import make_responder
from tests.support.gateways.gateway import Cluster, Config, Gateway, identity_of

load_kinds()

MAX_COST = 45
"""The maximum cost of an input in ordinary requests, about 1 ms on a quiet machine."""
NEGLIGIBLE_COST = 5
"""Inputs that cost at most this many requests are exempt from the growth check."""
MAX_GROWTH, NOISE_MARGIN = 2.0, 1.4
"""The allowed cost growth for twice the bytes, and a margin for measurement error."""
TRIES = 6
CONNECTIONS, RESPONSE_BODY = 32, bytes(1_024)


class Meter(ABC):
    """Measures the cost of one entry point."""

    @abstractmethod
    def close(self) -> None:
        """Release any open resources."""

    @abstractmethod
    def cost(self, data: bytes, times: int) -> float:
        """Send an input `times` times and return the CPU seconds per input."""


class FunctionMeter(Meter):
    """Measures an in-process function. The optional `prepare` step is not timed."""

    def __init__(
        self, work: Callable[[Any], object], prepare: Callable[[bytes], Any] = lambda data: data
    ) -> None:
        self._work = work
        self._prepare = prepare

    def close(self) -> None:
        """There is nothing to release."""

    def cost(self, data: bytes, times: int) -> float:
        prepared = self._prepare(data)
        started_at = time.thread_time()
        for _ in range(times):
            self._work(prepared)
        return (time.thread_time() - started_at) / times


class Site:
    """A gateway and an app that responds with 1 KiB, or with `sent` for the path /sent.

    Attributes:
        gateway: The process being measured.
    """

    def __init__(self, cluster: Cluster, changes: Config | None = None) -> None:
        self.sent = b""
        # Access log lines are still formatted, and count toward the cost.
        base_settings = {"hostnames": [GATEWAY_HOSTNAME.decode()], "log": {"access": "/dev/null"}}
        self.gateway: Gateway = cluster.gateway({**base_settings, **(changes or {})})
        self.host = cluster.host(self._serve, APP.partition(b".")[0].decode())

    def stop(self) -> None:
        """Stop the gateway and the host."""
        self.host.stop()
        self.gateway.stop()

    def set_rules(self, rules: object) -> None:
        """Set the app's rules. Requires JetStream."""
        for path, body in (("", {}), ("/rules", rules)):
            status, response_body = self.gateway.internal(
                f"/api/v3/apps/{self.host.app}{path}", "PUT", body
            )
            assert status in (200, 201), response_body

    def cpu_seconds(self) -> float:
        """Return the CPU seconds that the gateway has used."""
        return proc.cpu_seconds(proc.tree(self.gateway.pid))

    def plain(self, rounds: int = 5) -> float:
        """Return the cost of an ordinary request."""
        clients = [self.gateway.downstream() for _ in range(CONNECTIONS)]
        costs = []
        for _ in range(rounds + 1):
            before = self.cpu_seconds()
            for _ in range(8):
                for client in clients:
                    client.send(request(APP))
                for client in clients:
                    assert client.read_response().status == 200
            costs.append((self.cpu_seconds() - before) / 8 / CONNECTIONS)
        for client in clients:
            client.close()
        return min(costs[1:])

    def _serve(self, connection: Connection) -> None:
        while True:
            request = connection.request()
            if request.raw_target == b"/sent":
                connection.send(self.sent)
            else:
                connection.reply(RESPONSE_BODY)


class RequestMeter(Meter):
    """Measures sequential requests to a gateway, reconnecting when a connection closes.

    `wait` is the response timeout in seconds, because a request may be incomplete.
    """

    def __init__(self, site: Site, wait: float = 60.0) -> None:
        self._site = site
        self._wait = wait
        self._client: Downstream | None = None

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None

    def cost(self, data: bytes, times: int) -> float:
        before = self._site.cpu_seconds()
        for _ in range(times):
            self._send(data)
        return (self._site.cpu_seconds() - before) / times

    def _send(self, data: bytes) -> None:
        client = self._client or self._site.gateway.downstream(timeout=self._wait)
        self._client = None
        try:
            client.send(data)
            response = client.read_response(data.partition(b" ")[0].decode("latin-1"))
        except InvalidResponse, OSError:
            client.close()
            return
        if response.status == 101 or response.header("connection") == "close":
            client.close()
        else:
            self._client = client


class ResponseMeter(RequestMeter):
    """Measures the handling of a host's responses."""

    def cost(self, data: bytes, times: int) -> float:
        self._site.sent = data
        return super().cost(request(APP, b"/sent"), times)


# ---- in-process meters ----


def packets(*, tcp: bool) -> FunctionMeter:
    """Return a meter for DNS packets sent to a responder with an empty cache."""
    catalog = make_responder().catalog.changed([master.read(work_inputs.LARGE_ANSWERS)])
    handle = Responder.tcp if tcp else Responder.udp

    def work(packet: bytes) -> None:
        responder = Responder(bytes(32), 0, lambda: 1e9)
        responder.catalog = catalog
        handle(responder, packet, "192.0.2.7")

    return FunctionMeter(work)


HOST_ID = "host-1"
_MESSAGE_TIME_MS = 1_700_000_000_000
"""The time at which all messages are sent and received."""
SUBJECT = f"smartgw.c1.host.{HOST_ID}.announce"


def description(**fields: object) -> dict[str, object]:
    """Return a host's announcement body."""
    key = identity_of(HOST_ID).public_key.text
    base_fields = {"host": HOST_ID, "boot": 1, "sequence": 1, "time": _MESSAGE_TIME_MS}
    response_body = {"address": "http://127.0.0.1:80", "apps": ["shop"], "key": key, "weight": 1}
    return {**base_fields, **response_body, "region": "", "version": "", **fields}


def signed_messages(*apps: str) -> FunctionMeter:
    """Return a meter for signed messages from a host, which is unenrolled without `apps`."""
    identity = identity_of(HOST_ID)
    context = b"smartgw/bus/announce/v1"
    enrolled = (Enrollment(HOST_ID, identity.public_key, "c1", apps),) if apps else ()

    def sign(body: bytes) -> bytes:
        signature = encode64(identity.sign(context, SUBJECT.encode() + b"\n" + body))
        return b"smartgw1 " + signature.encode() + b"\n" + body

    def work(payload: bytes) -> None:
        pool = Pool("c1")
        pool.enroll(enrolled, 0.0, _MESSAGE_TIME_MS / 1_000)
        try:
            signed = messages.decode(SUBJECT, payload, cluster="c1")
        except messages.HostMessageRefused:
            return
        pool.receive(signed, 0.0, _MESSAGE_TIME_MS)

    return FunctionMeter(work, sign)


APP_KEY, ENROLLMENT_KEY = f"apps.{b'shop'.hex()}", f"enrollments.c1.{HOST_ID}"


def app_record(**fields: object) -> dict[str, object]:
    """Return the record of an app."""
    return {**json.loads(encode(register(app_id="shop"))), **fields}


def enrollment_record(**fields: object) -> dict[str, object]:
    """Return the record of an enrollment."""
    enrolled = Enrollment(HOST_ID, identity_of(HOST_ID).public_key, "c1", ())
    return {**json.loads(encode(enrolled)), **fields}


def records(key: str) -> FunctionMeter:
    """Return a meter for values stored under a key."""

    def work(value: bytes) -> None:
        draft = Draft(ConfigState())
        draft.apply_entry(KeyValueEntry(key, value, 1, 1.0))
        draft.build(1, "bucket")

    return FunctionMeter(work)


def tokens(keys: KeySet) -> FunctionMeter:
    """Return a meter for Authorization header values."""
    issuers = {"i": Issuer("i", "a", frozenset((Role.SERVICE,)), keys)}

    def work(value: bytes) -> None:
        verify_token(
            extract_bearer_token([value.decode("latin-1")]), issuers, now=time.time(), skew=30
        )

    return FunctionMeter(work)


def sticky_sessions() -> FunctionMeter:
    """Return a meter for requests to an app with sticky sessions on its own `sid` cookie."""
    sticky = Sticky(StickyBy.COOKIE, b"sid")
    route = VirtualHost("shop", (), config=AppConfig(sticky=sticky))
    names, callers = request_names(()), StickySessions()

    def work(data: bytes) -> None:
        try:
            request = parse_request(data.partition(b"\r\n\r\n")[0], names, HeadLimits())
        except MessageRefused:
            return
        callers.host(route, request, "192.0.2.7")
        callers.response_headers(route, request, (HOST_ID, None), 200, [], b"http")
        strip_gateway_cookies(request)

    return FunctionMeter(work)


# ---- evaluation ----


@dataclass(frozen=True, slots=True)
class CostResult:
    """The cost of an input at its maximum size and at half that size."""

    name: str
    full: float
    half: float

    def violation(self, plain: float) -> str:
        """Describe why the input is too costly relative to an ordinary request, or return ""."""
        if self.full > MAX_COST * plain:
            return f"{self.name}: costs {self.full / plain:.0f} plain requests"
        if self.full > max(NEGLIGIBLE_COST * plain, MAX_GROWTH * NOISE_MARGIN * self.half):
            return f"{self.name}: twice the bytes cost {self.full / self.half:.1f} times as much"
        return ""


def measure_input(meter: Meter, costly_input: Input, plain: float, times: int = 3) -> CostResult:
    """Measure an input, repeating if it seems too costly, since the machine may be busy."""
    full, half = (
        costly_input.make(costly_input.max_bytes),
        costly_input.make(costly_input.max_bytes // 2),
    )
    costs = CostResult(costly_input.name, meter.cost(full, 1), 0.0)
    if costs.full <= NEGLIGIBLE_COST * plain:
        return costs
    costs = CostResult(costly_input.name, costs.full, meter.cost(half, times))
    for _ in range(TRIES):
        if not costs.violation(plain):
            break
        repeated = meter.cost(full, times), meter.cost(half, times)
        costs = CostResult(
            costly_input.name, min(costs.full, repeated[0]), min(costs.half, repeated[1])
        )
    return costs


def measure_inputs(meter: Meter, inputs: Iterable[Input], plain: float) -> Iterator[CostResult]:
    """Measure all inputs of one entry point."""
    try:
        for number, costly_input in enumerate(inputs):
            if not number:
                meter.cost(
                    costly_input.make(costly_input.max_bytes), 3
                )  # Warm up, to exclude one-time work.
            yield measure_input(meter, costly_input, plain)
    finally:
        meter.close()
