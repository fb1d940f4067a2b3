"""DNS across two clusters: zones are written at one gateway and queried at all (8)."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlencode

import dns.flags
import dns.message
import dns.query
import dns.rcode
import pytest

from tests.support.api import issuer as issuing
from tests.support.clients.raw_http import RawResponse
from tests.support.dns.reported_cases import REPORTS
from tests.support.dns.resolvers import Resolver
from tests.support.dns.resolvers import respond_with_address as resolve
from tests.support.dns.zones import NS, SOA
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port

ZONES = "/api/v3/dns/zones"
ZONE_FILE_TEXT = f"$TTL 300\n{SOA}{NS}www A 192.0.2.1\n"


@pytest.fixture(scope="module")
def resolver() -> Iterator[Resolver]:
    """The upstream resolver that the gateways use for recursive queries."""
    instance = Resolver(resolve)
    yield instance
    instance.close()


@pytest.fixture(scope="module")
def gateways(
    resolver: Resolver, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[Nameserver]]:
    """Two gateways in one cluster (one with workers) and a third in another cluster."""
    nats = Nats(jetstream=True).start()
    clusters = [Cluster(name, nats) for name in ("one", "two")]
    host, port = resolver.address
    settings = issuing.settings(tmp_path_factory.mktemp("issuer"))
    nameservers: list[Nameserver] = []
    try:
        for cluster, workers in ((clusters[0], 1), (clusters[0], 2), (clusters[1], 1)):
            dns_port = free_port()
            dns_settings = {
                "listen": [f"127.0.0.1:{dns_port}"],
                "response_rate_limit": 0,
                "resolvers": [f"{host}:{port}"],
            }
            changes = {**settings, "dns": dns_settings, "processes": {"workers": workers}}
            made = Gateway(cluster, changes)
            cluster.gateways.append(made)
            made.spawn()
            nameservers.append(Nameserver(made, dns_port))
        for nameserver in nameservers:
            nameserver.gateway.wait_ready()
        yield nameservers
    finally:
        for cluster in clusters:
            cluster.stop()
        nats.stop()


class Nameserver:
    """A gateway that serves zones on a DNS port."""

    def __init__(self, gateway: Gateway, port: int) -> None:
        self.gateway = gateway
        self.port = port

    def call(self, method: str, path: str, body: object = None, *headers: str) -> RawResponse:
        """Call the API as a service. A string `body` is sent as a zone file."""
        request_headers = [f"Authorization: Bearer {issuing.token()}", *headers]
        data = b""
        if isinstance(body, str):
            data = body.encode()
            request_headers.append("Content-Type: text/dns")
        elif body is not None:
            data = json.dumps(body).encode()
            request_headers.append("Content-Type: application/json")
        return self.gateway.request(issuing.API, path, method, *request_headers, body=data)

    def call_ok(self, method: str, path: str, body: object = None, *headers: str) -> Any:
        """Call the API, check that the call succeeded, and return the response body."""
        answer = self.call(method, path, body, *headers)
        assert answer.status in (200, 201), answer.body
        return json.loads(answer.body)

    def query_dns(self, name: str, rdtype: str = "A", *, tcp: bool = False) -> dns.message.Message:
        """Send a query over UDP or TCP, with recursion desired."""
        send = dns.query.tcp if tcp else dns.query.udp
        return send(dns.message.make_query(name, rdtype), "127.0.0.1", WAIT_TIMEOUT, self.port)

    def address(self, name: str) -> str:
        """Return the name's first address, or the response code if there is none."""
        answer = self.query_dns(name)
        return str(answer.answer[-1][0]) if answer.answer else rcode(answer)

    def query_http(self, name: str, rdtype: str = "A", role: str = "session") -> dict[str, Any]:
        """Send a query over HTTP."""
        query = urlencode({"name": name, "type": rdtype})
        header = f"Authorization: Bearer {issuing.token(role)}"
        answer = self.gateway.request(issuing.API, f"/api/v3/dns/resolve?{query}", "GET", header)
        assert answer.status == 200, answer.body
        nameservers: dict[str, Any] = json.loads(answer.body)
        return nameservers


def rcode(answer: dns.message.Message) -> str:
    """Return the name of the response code."""
    return dns.rcode.to_text(answer.rcode())


@pytest.mark.smoke
def test_zone_change_is_applied_everywhere(gateways: list[Nameserver]) -> None:
    """A change at any gateway is served in every cluster, over DNS and HTTP."""
    gateways[0].call_ok("PUT", f"{ZONES}/soon.test/file", ZONE_FILE_TEXT)
    for number in range(6):
        writer = gateways[number % 3]
        address = f"192.0.2.{100 + number}"
        rrset = {"ttl": 60, "rdata": [address]}
        written = writer.call_ok("PUT", f"{ZONES}/soon.test/rrsets/www.soon.test/A", rrset)
        # The gateway that accepted the write serves it immediately.
        assert writer.address("www.soon.test.") == address
        for gateway in gateways:
            wait_until(
                lambda gateway=gateway, address=address: (  # type: ignore[misc]
                    gateway.address("www.soon.test.") == address
                ),
            )
            assert gateway.query_http("www.soon.test")["Answer"][0]["data"] == address
        assert written["serial"] == number + 2
    gateways[1].call_ok("DELETE", f"{ZONES}/soon.test")
    for gateway in gateways:
        wait_until(lambda gateway=gateway: gateway.address("www.soon.test.") == "REFUSED")  # type: ignore[misc]


def test_concurrent_edits_at_several_gateways_lose_nothing(gateways: list[Nameserver]) -> None:
    """With If-Match, one of two edits is rejected; without it, edits apply in turn."""
    first = gateways[0].call_ok("PUT", f"{ZONES}/busy.test/file", ZONE_FILE_TEXT)
    condition = f'If-Match: "{first["etag"]}"'
    wait_until(lambda: all(g.call("GET", f"{ZONES}/busy.test").status == 200 for g in gateways))

    def conditional(number: int) -> int:
        path = f"{ZONES}/busy.test/rrsets/only.busy.test/A"
        rrset = {"ttl": 60, "rdata": [f"192.0.2.{number}"]}
        return gateways[number % 3].call("PUT", path, rrset, condition).status

    def plain(number: int) -> int:
        path = f"{ZONES}/busy.test/rrsets/h{number}.busy.test/A"
        return gateways[number % 3].call("PUT", path, {"ttl": 1, "rdata": ["192.0.2.1"]}).status

    with ThreadPoolExecutor(12) as pool:
        assert sorted(pool.map(conditional, range(12))) == [201] + [412] * 11
        statuses = list(pool.map(plain, range(24)))
    created = [number for number, status in enumerate(statuses) if status == 201]
    assert set(statuses) <= {201, 409}
    assert len(created) >= 12
    for gateway in gateways:
        wait_until(
            lambda gateway=gateway: (  # type: ignore[misc]
                gateway.call_ok("GET", f"{ZONES}/busy.test")["serial"] == 2 + len(created)
            ),
        )
        assert gateway.call_ok("GET", f"{ZONES}/busy.test")["records"] == 4 + len(created)
        for number in created:
            assert gateway.address(f"h{number}.busy.test.") == "192.0.2.1"


def test_only_services_get_recursion_outside_our_zones(
    gateways: list[Nameserver], resolver: Resolver
) -> None:
    """DNS clients and HTTP sessions get REFUSED, RA off and no upstream query."""
    for gateway in gateways:
        for tcp in (False, True):
            answer = gateway.query_dns("www.elsewhere.test.", tcp=tcp)
            assert rcode(answer) == "REFUSED"
            assert not answer.flags & (dns.flags.RA | dns.flags.AA)
            assert answer.answer == answer.authority == []
        response = gateway.query_http("www.elsewhere.test")
        assert (response["Status"], response["RA"], response["AA"]) == (5, False, False)
        assert not {"Answer", "Authority"} & response.keys()
    assert resolver.queries == []
    for number, gateway in enumerate(gateways):
        response = gateway.query_http(f"h{number}.elsewhere.test", role="service")
        assert (response["Status"], response["RA"]) == (0, True)
    assert resolver.queries == [f"h{n}.elsewhere.test. IN A" for n in range(3)]


@pytest.mark.parametrize("report", [name for name in REPORTS if name[:2] in ("D0", "D1")])
def test_bug_reports_from_other_dns_servers(gateways: list[Nameserver], report: str) -> None:
    """Each reported case is answered correctly over UDP, TCP and HTTP (D01 to D15)."""
    text, questions = REPORTS[report]
    gateways[0].call_ok("PUT", f"{ZONES}/z/file", f"$TTL 300\n{SOA}{NS}{text}")
    for question, expected in questions.items():
        name, rdtype = question.split()
        status, *parts = expected.split(" | ")
        authoritative = parts[:1] == ["AA"]
        lines = [part for part in parts[authoritative:] if part[0] not in "^+"]
        if rdtype == "ANY":
            # Over UDP, skip queries whose full answer would allow amplification (RFC 8482).
            messages = [gateways[0].query_dns(name, rdtype, tcp=True)]
        else:
            messages = [gateways[0].query_dns(name, rdtype, tcp=tcp) for tcp in (False, True)]
        for message in messages:
            assert rcode(message) == status
            assert bool(message.flags & dns.flags.AA) == authoritative
            response = [
                f"{rrset.name} {dns.rdatatype.to_text(rrset.rdtype)} {rdata}"
                for rrset in message.answer
                for rdata in rrset
            ]
            assert response == lines
        answer = gateways[0].query_http(name, rdtype)
        assert dns.rcode.to_text(dns.rcode.Rcode(answer["Status"])) == status
        assert answer["AA"] == authoritative
        assert [
            f"{nameserver['name']} {dns.rdatatype.to_text(nameserver['type'])} {nameserver['data']}"
            for nameserver in answer.get("Answer", ())
        ] == lines
