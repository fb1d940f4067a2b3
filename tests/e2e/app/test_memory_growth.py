"""No event on any listener or NATS subject leaves memory behind without a bound.

Each row of `ROWS` is repeated in rounds until every process has stopped growing. A bounded table
stops once it is full, and a leak never does. Noise only adds rounds, and nothing is timed.
"""

import json
import ssl
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial

import pytest

from smartgw.routing.clusters import peer_hello
from smartgw.settings.sections.listen import ListenConfig
from smartgw_hosts.protocol.challenge import MAX_CHALLENGE_BYTES
from smartgw_hosts.protocol.identity import encode64
from tests.support.growth import events
from tests.support.growth.events import MAX_HEADER, bearer, http, long_name, long_path, page, text
from tests.support.growth.probe import Usage
from tests.support.growth.site import (
    API,
    DIRECT,
    RAW,
    TUNNELED,
    WITH_API_KEYS,
    WITH_SIGN_IN,
    ZONE,
    Site,
    running_site,
)
from tests.support.processes.resources import MIB

EVENTS_PER_ROUND = 100
MIN_ROUNDS = 2
MAX_BLOCKS_PER_EVENT = 0.5
MAX_HEAP_BYTES_PER_EVENT = 200
MAX_EVENTS = 5_000
"""A bounded table that the probe does not empty must be full after this many events."""
MAX_GROWTH = 32 * MIB
"""The budget of a process for everything that outsiders can fill."""
CACHE_TOLERANCE = MIB // 2
RARELY_COLLECTING = ("gateway", "worker", "tunneled host")
"""The processes that tune their garbage collector for traffic."""

HTTP, HTTPS, PEERS = "listen.http", "listen.https", "listen.peers"
EDGE, PRIVATE, POOL, INTERNAL = "listen.edge", "listen.private", "listen.pool", "listen.internal"
DNS = "dns.listen"
HOST, RAW_HOST = "host --listen", "host --listen --raw"
ANNOUNCEMENTS = "smartgw.c1.host.[*].[*]"
REPORTS = "smartgw.[*].gateway.[*].report"
INBOXES = "_INBOX.*.[pru].*.[*]"
MONITOR = "_INBOX.*.monitor.*"
TLS_12, TLS_13 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3


@dataclass(frozen=True)
class Row:
    """One kind of event.

    Attributes:
        entrance: A listener in `Site.ports`, or a glob pattern for NATS subscriptions.
        send: Causes the event at the entrance, and returns its outcome.
        long_lived: Such connections survive young collections, so the processes that rarely run
            a full one must free them without the garbage collector.
        expiring_blocks: The objects that each event is meant to leave for a minute.
    """

    entrance: str
    name: str
    outcome: str
    send: Callable[[Site, str], str]
    long_lived: bool = False
    expiring_blocks: int = 0

    def __str__(self) -> str:
        return f"{self.entrance}: {self.name}"


def get(hostname: str) -> Callable[[Site, str], str]:
    return lambda site, at: page(site, at, hostname)


def unknown_hostname(site: Site, at: str) -> str:
    return page(site, at, long_name())


def unknown_hostname_in_http2(site: Site, at: str) -> str:
    return events.http2(site, at, long_name())


def malformed_request(site: Site, at: str) -> str:
    return http(site, at, DIRECT, f"GET {long_path()}", f"{text(MAX_HEADER)} : 1")


def wrong_api_key(site: Site, at: str) -> str:
    return http(site, at, WITH_API_KEYS, "GET /", bearer())


def wrong_session(site: Site, at: str) -> str:
    return http(site, at, WITH_SIGN_IN, "GET /", f"Cookie: __Host-smartgw-session={text(4_000)}")


def api_hostname(at: str) -> str:
    return "127.0.0.1" if at == INTERNAL else API


def api_call(site: Site, at: str) -> str:
    authorization = f"Authorization: Bearer {site.token}"
    return http(site, at, api_hostname(at), f"GET /api/v3/apps/{text(60)}", authorization)


def wrong_api_token(site: Site, at: str) -> str:
    return http(site, at, api_hostname(at), "GET /api/v3/whoami", bearer())


def wrong_jwt(site: Site, at: str) -> str:
    header = encode64(json.dumps({"alg": "EdDSA", "kid": text(5_000)}).encode())
    token = f"{header}.e30.{text(86)}"
    return http(site, at, api_hostname(at), "GET /api/v3/whoami", f"Authorization: Bearer {token}")


def wrong_login_code(site: Site, at: str) -> str:
    return http(site, at, "127.0.0.1", "POST /dashboard/token", bearer())


def join_of_unknown_machine(site: Site, at: str) -> str:
    return http(site, at, API, f"PUT /api/v3/gateways/{text(60)}", bearer())


def wrong_peer_hello(site: Site, at: str) -> str:
    hello = f"X-Smartgw-Peer-Hello: {text(MAX_HEADER)}"
    return http(site, at, "gw", f"POST {peer_hello.PATH.decode()}", hello)


def from_edge(site: Site, at: str, app: str = "") -> str:
    tenant = "default" if app else text(60)
    headers = f"X-Tenant-ID: {tenant}", f"X-Gateway-ID: {app or text(60)}"
    return page(site, at, long_name(), *headers, prefix="/proxy/")


def challenge_with_long_key(site: Site, at: str) -> str:
    return events.challenge_host(site, at, events.long_key(MAX_CHALLENGE_BYTES - 512))


def handshake(version: ssl.TLSVersion, name: str | None) -> Callable[[Site, str], str]:
    """Return a TLS handshake. An empty name sends no SNI, and None sends a unique name."""
    return lambda site, at: events.tls_handshake(
        site, at, long_name() if name is None else name, version
    )


def websocket(hostname: str) -> Callable[[Site, str], str]:
    return partial(events.websocket, hostname=hostname)


ROWS = [
    Row(HTTP, "page from a direct host", "200", get(DIRECT)),
    Row(HTTP, "page from a raw host", "200", get(RAW)),
    Row(HTTP, "page from a tunneled host", "200", get(TUNNELED)),
    Row(HTTP, "unknown hostname", "404 unknown_host", unknown_hostname),
    Row(HTTP, "malformed request", "400 bad_request", malformed_request),
    Row(HTTP, "HTTP/2 for an unknown hostname", "404", unknown_hostname_in_http2),
    # A direct host remembers the nonce of each connection's challenge.
    Row(
        HTTP,
        "WebSocket to a direct host",
        "echoed",
        websocket(DIRECT),
        long_lived=True,
        expiring_blocks=3,
    ),
    Row(
        HTTP,
        "WebSocket to a raw host",
        "echoed",
        websocket(RAW),
        long_lived=True,
        expiring_blocks=3,
    ),
    # The rate limit remembers the time of each handshake.
    Row(HTTP, "tunnel", "101", events.open_tunnel, expiring_blocks=1),
    Row(HTTP, "host with a wrong join token", "403 not_enrolled", events.join_with_wrong_token),
    Row(HTTPS, "TLS 1.2", "TLSv1.2", handshake(TLS_12, DIRECT)),
    Row(HTTPS, "TLS 1.2 without SNI", "TLSv1.2", handshake(TLS_12, "")),
    Row(HTTPS, "TLS 1.3", "TLSv1.3", handshake(TLS_13, DIRECT)),
    Row(HTTPS, "TLS for an unknown name", "refused", handshake(TLS_13, None)),
    Row(HTTPS, "HTTP/2 page", "200", partial(events.http2, hostname=DIRECT)),
    Row(HTTPS, "WebSocket to a tunneled host", "echoed", websocket(TUNNELED), long_lived=True),
    Row(HTTPS, "check-in with a long key", "400 malformed", events.check_in_with_long_key),
    Row(HTTPS, "wrong API key", "401 unauthorized", wrong_api_key),
    Row(HTTPS, "wrong sign-in session", "401 password_required", wrong_session),
    Row(HTTPS, "wrong API token", "401 unauthorized", wrong_api_token),
    Row(HTTPS, "dashboard", "200", lambda site, at: http(site, at, API, f"GET /?{text(8_000)}")),
    Row(HTTPS, "machine with a wrong join token", "401 unauthorized", join_of_unknown_machine),
    Row(HTTPS, "DNS query", "NOERROR", partial(events.dns_over_https, suffix=f"w.{ZONE}")),
    Row(PEERS, "forwarded request", "200", lambda site, _: events.forward(site)),
    Row(PEERS, "wrong hello", "404 unknown_host", wrong_peer_hello),
    Row(PEERS, "check-in with a long key", "400 malformed", events.check_in_with_long_key),
    Row(EDGE, "page", "200", partial(from_edge, app="direct")),
    Row(EDGE, "unknown app", "400 app_not_specified", from_edge),
    Row(PRIVATE, "page", "200", get(DIRECT)),
    Row(PRIVATE, "unknown hostname", "404 unknown_host", unknown_hostname),
    Row(POOL, "page for any hostname", "200", unknown_hostname),
    Row(POOL, "malformed request", "400 bad_request", malformed_request),
    Row(INTERNAL, "API call", "404 unknown_app", api_call),
    Row(INTERNAL, "wrong API token", "401 unauthorized", wrong_api_token),
    Row(INTERNAL, "wrong JWT", "401 unauthorized", wrong_jwt),
    Row(INTERNAL, "wrong dashboard link", "403 invalid_login_code", wrong_login_code),
    Row(INTERNAL, "page of another origin", "403 origin_not_allowed", get("127.0.0.1")),
    Row(INTERNAL, "malformed request", "400 bad_request", malformed_request),
    Row(DNS, "UDP answer", "NOERROR", partial(events.dns_over_udp, suffix=f"w.{ZONE}")),
    Row(DNS, "UDP for another zone", "REFUSED", partial(events.dns_over_udp, suffix="other")),
    Row(DNS, "TCP for an unknown name", "NXDOMAIN", partial(events.dns_over_tcp, suffix=ZONE)),
    Row(HOST, "request", "200", get(DIRECT)),
    Row(HOST, "challenge for another host", "403 wrong_host", events.challenge_host),
    Row(HOST, "challenge with a long key", "400 malformed", challenge_with_long_key),
    Row(RAW_HOST, "challenge for another host", "403 wrong_host", events.challenge_host),
    Row(RAW_HOST, "challenge with a long key", "400 malformed", challenge_with_long_key),
    Row(ANNOUNCEMENTS, "enrolled host", "recorded", events.announce_changes),
    Row(ANNOUNCEMENTS, "long key", "rejected", events.announce_long_keys),
    Row(ANNOUNCEMENTS, "host that is not enrolled", "not served", events.announce_strangers),
    Row(REPORTS, "valid report", "handled", events.report),
    Row(REPORTS, "forged report", "handled", partial(events.report, forged=True)),
    Row(INBOXES, "unexpected reply", "delivered", events.unexpected_replies),
    Row(MONITOR, "unexpected test message", "delivered", events.unexpected_replies),
]


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with running_site(tmp_path_factory.mktemp("growth")) as site:
        yield site


def run_round(site: Site, row: Row) -> None:
    batch = 1 if row.entrance in site.ports else events.NATS_BATCH
    for _ in range(EVENTS_PER_ROUND // batch):
        assert row.send(site, row.entrance) == row.outcome


def has_stopped_growing(readings: list[Usage], row: Row) -> bool:
    """Return whether the last reading matches one from at least `MIN_ROUNDS` before.

    That also accepts memory that is freed in batches. A lower reading is no match, because
    something else that was freed could hide a leak.
    """
    for rounds in range(MIN_ROUNDS, len(readings)):
        growth = readings[-1].since(readings[-1 - rounds])
        count = rounds * EVENTS_PER_ROUND
        has_same_blocks = abs(growth.blocks) <= (MAX_BLOCKS_PER_EVENT + row.expiring_blocks) * count
        if has_same_blocks and abs(growth.heap_bytes) <= MAX_HEAP_BYTES_PER_EVENT * count:
            return True
    return False


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_memory_stops_growing(site: Site, row: Row) -> None:
    readings = {process: [usage] for process, usage in site.usage().items()}
    growing = set(readings)
    sent = 0
    while growing:
        run_round(site, row)
        sent += EVENTS_PER_ROUND
        for process, usage in site.usage().items():
            history = readings[process]
            history.append(usage)
            if has_stopped_growing(history, row):
                growing.discard(process)
            total = usage.since(history[0])
            detail = f"in the {process}, {sent} events left {total}"
            assert total.total_bytes <= MAX_GROWTH, f"too much growth: {detail}"
            assert process not in growing or sent < MAX_EVENTS, f"still growing: {detail}"
            max_cached = 2 * total.counted_bytes + CACHE_TOLERANCE
            assert total.cached_bytes <= max_cached, f"caches count too little: {detail}"
            if row.long_lived and process in RARELY_COLLECTING:
                assert total.garbage < sent, f"reference cycles: {detail}"


def test_every_listener_has_a_row(site: Site) -> None:
    other_settings = {"edge_networks", "proxy_protocol"}
    settings = {f"listen.{name}" for name in ListenConfig.model_fields.keys() - other_settings}
    assert settings <= site.ports.keys() <= {row.entrance for row in ROWS}
    listening = set().union(*(process.listening_ports() for process in site.processes.values()))
    known = {("tcp", port) for port in site.ports.values()} | {("udp", site.ports[DNS])}
    assert listening == known


def test_every_subscription_has_a_row(site: Site) -> None:
    patterns = {row.entrance for row in ROWS} - site.ports.keys()
    without_row = [
        subject
        for subject in site.subscriptions()
        if not any(fnmatchcase(subject, pattern) for pattern in patterns)
    ]
    assert without_row == []
