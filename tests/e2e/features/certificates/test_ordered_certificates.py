"""Automatic certificate ordering with Pebble as the CA."""

import asyncio
import contextlib
import json
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Self, cast

import dns.message
import dns.query
import nats
import pytest

from smartgw.base.encryption import Encryptor
from smartgw.cli import main
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw_certs.local import new_local_ca
from smartgw_hosts import keyfile
from tests.support.apps.upstreams import Connection, Upstream
from tests.support.certs.acme2certifier import CAA_IDENTITY, Acme2Certifier
from tests.support.certs.pebble import Pebble
from tests.support.clients.tls import TlsDownstream, write_certificate
from tests.support.dns.resolvers import Resolver, respond_nxdomain
from tests.support.gateways.gateway import (
    BASE_DOMAIN,
    Cluster,
    Config,
    Gateway,
    seed_file,
    wait_until,
)
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port
from tests.support.state.shared_state import read_values

pytestmark = pytest.mark.slow

ISSUED = "Issued certificate serial"


class ExternalSite:
    """Another platform or CDN that serves HTTPS with its own certificate."""

    address = "127.0.0.9"

    def __init__(self, folder: Path, name: str, web: int, port: int) -> None:
        ca = new_local_ca("elsewhere", "example.com", time.time())
        self.root = ca.root.decode()
        files = folder / "elsewhere.pem", folder / "elsewhere.key"
        for path, content in zip(files, ca.sign([name], time.time()), strict=True):
            path.write_bytes(content)
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*files)
        self._servers = [
            ThreadingHTTPServer((self.address, at), partial(_Page, directory=str(folder)))
            for at in (web, port)
        ]
        self._servers[1].socket = context.wrap_socket(self._servers[1].socket, server_side=True)
        for server in self._servers:
            threading.Thread(target=server.serve_forever).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for server in self._servers:
            server.shutdown()
            server.server_close()


class _Page(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        """Suppress request logging."""


def _respond_without_a_zone(query: dns.message.Message) -> dns.message.Message:
    response = respond_nxdomain(query)
    response.authority.clear()
    return response


class Site:
    """Two single-gateway clusters that share a bucket. The second gateway has workers.

    Pebble queries the first gateway's DNS and validates over HTTP at the second, which
    `*.here.example.com` points to. Each test uses its own names and leaves no pending orders.
    """

    def __init__(self, folder: Path) -> None:
        self.nats = Nats(jetstream=True).start()
        self.clusters = [Cluster(name, self.nats) for name in ("one", "two")]
        self.dns = free_port()
        # A real resolver would report that the base domain is not delegated to these gateways.
        self.resolver = Resolver(_respond_without_a_zone)
        self.ports = (free_port(), free_port())
        self.gateways: list[Gateway] = []
        # Reuse authorizations, so a validated name stays valid no matter which gateway is frozen.
        self.pebble = Pebble(dns_port=self.dns, PEBBLE_AUTHZREUSE="100")
        self.encryption_key_file = seed_file(folder / "encryption.seed", "encryption")
        self.web = free_port()
        for number, port in enumerate(self.ports):
            listen = {"https": [f"127.0.0.1:{port}"]}
            changes: dict[str, dict[str, object]] = {
                "listen": {**listen, **({"http": [f"127.0.0.1:{self.web}"]} if number else {})},
                "acme": {
                    "directories": [self.pebble.directory],
                    "tls_ca": self.pebble.ca_file.read_text(),
                    "http_port": self.web,
                },
                # Preflight checks ignore a failure to connect to the gateway's own address.
                "dns": {"public_addresses": None},
                "domains": {
                    "private_networks": ["127.0.0.0/8", "::1/128"],
                    "resolvers": ["{}:{}".format(*self.resolver.address)],
                },
                "encryption": {"key_file": str(self.encryption_key_file)},
                # Each default directory lists one cluster, which would not wait for the other.
                "peers": {"file": None},
                "state": {"dir": str(folder / f"state-{number}")},
                "log": {
                    "access": str(folder / f"access-{number}.log"),
                    "audit": str(folder / f"audit-{number}.jsonl"),
                },
                "processes": {"workers": 1 + number},
            }
            if number == 0:
                changes["dns"] |= {"listen": [f"127.0.0.1:{self.dns}"], "response_rate_limit": 0}
            new_gateway = Gateway(self.clusters[number], changes)
            self.clusters[number].gateways.append(new_gateway)
            self.gateways.append(new_gateway)
        self.pebble.set_http01_port(self.web)
        self.pebble.start()
        for gateway in self.gateways:
            gateway.spawn()
        for gateway in self.gateways:
            gateway.wait_ready()
        self.call("PUT", "/api/v3/dns/zones/example.com", {"nameservers": ["ns.example.com."]})
        self.point_to("*.here.example.com", "127.0.0.1")
        self.call("PUT", "/api/v3/dns/app-wildcards", {"addresses": ["127.0.0.1"]})
        self.wait_until_valid(BASE_DOMAIN)

    def call(self, method: str, path: str, body: object) -> Any:
        status, answer = self.gateways[0].internal(path, method, body)
        assert status in (200, 201, 204), answer
        return json.loads(answer or b"null")

    def record(self, name: str, kind: str, *values: str) -> None:
        """Set the records of a name."""
        path = f"/api/v3/dns/zones/example.com/rrsets/{name}/{kind}"
        self.call("PUT", path, {"ttl": 60, "rdata": values})

    def point_to(self, name: str, address: str) -> None:
        """Point a name at an address."""
        self.record(name, "A", address)

    def renew(self, name: str) -> None:
        """Trigger an immediate renewal."""
        self.call("POST", f"/api/v3/certificates/{name}/renew", None)

    def app(self, *names: str) -> None:
        """Register an app with these hostnames."""
        self.call("PUT", f"/api/v3/apps/{names[0].partition('.')[0]}", {"hostnames": names})

    def wait_until_valid(self, *names: str) -> None:
        """Wait until these names have certificates and no order is in progress."""

        def done(name: str) -> bool:
            shown = self.certificate_status(name)
            return shown["state"] == "valid" and not shown["gateway"]

        for name in names:
            wait_until(partial(done, name), description=partial(self.certificate_status, name))

    def validation_count(self, name: str) -> int:
        """Return how often Pebble validated a name, which should be only for its first order."""
        return self.pebble.log().count(f'Value:"{name}"')

    def certificate_status(self, name: str, gateway: Gateway | None = None) -> dict[str, Any]:
        """Return a certificate's status from a gateway, by default the first."""
        status, body = (gateway or self.gateways[0]).internal("/api/v3/certificates")
        assert status == 200, body
        found = {entry["name"]: entry for entry in json.loads(body)["certificates"]}
        return cast("dict[str, Any]", found.get(name, {"state": "unknown"}))

    def reason(self, name: str) -> str:
        """Return the reason why a name has no newer certificate."""
        return self.certificate_status(name).get("reason") or ""

    def degraded(self) -> str:
        """Return the degraded conditions that the gateways report."""
        return "\n".join(entry.internal("/readyz")[1].decode() for entry in self.gateways)

    def served_certificate(
        self, port: int, hostname: str, context: ssl.SSLContext | None = None
    ) -> bytes | None:
        """Return the certificate that a client receives and accepts, or None."""
        context = context or ssl.create_default_context(cadata=self.pebble.root().decode())
        with (
            contextlib.suppress(ssl.SSLError, ConnectionError),
            TlsDownstream(("127.0.0.1", port), hostname, context=context) as client,
        ):
            return client.socket.getpeercert(binary_form=True)
        return None

    def stop(self) -> None:
        for cluster in self.clusters:
            cluster.stop()
        self.resolver.close()
        self.pebble.stop()
        self.nats.stop()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("certificates"))
    yield site
    site.stop()


def test_base_domains_and_app_domains_get_certificates(site: Site) -> None:
    """Base domains use dns-01, app domains http-01 on any worker, with one order each."""
    app_domain = "shop.here.example.com"
    site.app(app_domain)
    for name in (f"shop.{BASE_DOMAIN}", app_domain):
        for port in site.ports:
            wait_until(
                lambda name=name, port=port: site.served_certificate(port, name),  # type: ignore[misc]
                description=name,
            )
        assert site.served_certificate(site.ports[0], name) == site.served_certificate(
            site.ports[1], name
        )
    assert site.validation_count(app_domain) == 1


def test_names_due_at_the_same_time_are_each_ordered_once(site: Site) -> None:
    """This holds no matter how many gateways know that the names are due."""
    before = site.pebble.log().count(ISSUED)
    names = [f"n{number}.here.example.com" for number in range(6)]
    site.app(*names)
    site.wait_until_valid(*names)
    assert site.pebble.log().count(ISSUED) == before + len(names)


def test_a_certificate_is_renewed_with_a_new_key(site: Site) -> None:
    """A requested renewal places a new order while the old certificate is served."""
    name = "renewed.here.example.com"
    site.app(name)
    wait_until(lambda: site.served_certificate(site.ports[0], name), description=site.degraded)
    before = site.served_certificate(site.ports[0], name)
    site.renew(name)
    wait_until(lambda: site.served_certificate(site.ports[0], name) != before)
    after = site.served_certificate(site.ports[0], name)
    assert after is not None
    wait_until(lambda: site.served_certificate(site.ports[1], name) == after)


def test_a_challenge_is_not_redirected(site: Site) -> None:
    """A renewal token is served over HTTP while other requests are redirected.

    Pebble follows redirects, so the test requests the token itself, for a third gateway's order.
    """
    name, gateway = "redirected.here.example.com", site.gateways[0]
    key, path = certificate_key(name), "/.well-known/acme-challenge/token"
    site.app(name)
    site.wait_until_valid(name)
    wait_until(lambda: gateway.request(name).status == 308)
    record = CertificateRecord.decode(key, _stored(site.nats)[key])
    ordering = replace(record, holder="three/gateway", answers=(("token", "token.print"),))
    asyncio.run(_store(site.nats, ordering))
    wait_until(lambda: gateway.request(name, path).body == b"token.print")
    assert [gateway.request(name, entry).status for entry in (path, f"{path}2", "/")] == [
        200,
        404,
        308,
    ]
    asyncio.run(_store(site.nats, record))
    # Without an order, the path belongs to the app, which has no host.
    wait_until(lambda: b"no_upstream" in gateway.request(name, path).body)


def test_another_gateway_takes_over_from_a_frozen_gateway(site: Site) -> None:
    """Another gateway takes over after 60 s, and the first one's late writes are ignored."""
    name, (first, second) = "frozen.here.example.com", site.gateways
    site.app(name)
    site.wait_until_valid(name)
    site.pebble.freeze()
    site.renew(name)
    wait_until(lambda: site.certificate_status(name)["gateway"])
    holder = next(
        entry for entry in site.gateways if _id(entry) == site.certificate_status(name)["gateway"]
    )
    other = second if holder is first else first
    holder.freeze()
    site.pebble.thaw()
    try:
        wait_until(
            lambda: site.certificate_status(name, other)["gateway"] == _id(other),
            timeout=2 * WAIT_TIMEOUT,
        )
    finally:
        holder.thaw()
    site.wait_until_valid(name)
    shown = site.served_certificate(site.ports[0], name)
    assert shown is not None
    wait_until(lambda: site.served_certificate(site.ports[1], name) == shown)


def test_an_order_that_would_fail_is_not_placed(site: Site) -> None:
    """A preflight check runs first and reports what is wrong at which address."""
    name = "elsewhere.example.com"
    site.point_to(name, "127.0.0.1")
    site.record(name, "AAAA", "::1")
    site.app(name)
    wait_until(lambda: "::1" in site.reason(name))
    assert site.reason(name).startswith("http_unreachable: ")
    assert name not in site.pebble.log()
    site.call("DELETE", f"/api/v3/dns/zones/example.com/rrsets/{name}/AAAA", None)
    site.renew(name)
    site.wait_until_valid(name)


def test_preflight_must_also_pass_in_another_cluster(site: Site) -> None:
    """No order is wasted when a firewall makes a domain visible to only one cluster."""
    name = "walled.here.example.com"

    def admit_first_client(connection: Connection) -> None:
        # The gateway that orders the certificate checks first, and then asks the other cluster.
        request = connection.head()
        if connection.number == 1:
            connection.reply(site.gateways[0].request(name, request.raw_target.decode()).body)

    with (
        closing(Upstream(admit_first_client)) as firewall,
        site.gateways[0].changed_settings({"acme": {"http_port": firewall.port}}),
    ):
        site.app(name)
        wait_until(
            lambda: "http_unreachable" in site.reason(name),
            description=partial(site.certificate_status, name),
        )
        assert site.reason(name).endswith(("(from one)", "(from two)"))
        assert name not in site.pebble.log()
    site.renew(name)
    site.wait_until_valid(name)


def test_unknown_sni_does_not_trigger_an_order(site: Site) -> None:
    """An unknown name gets a TLS alert and has no other effect (caddy 4014)."""
    before = site.pebble.log().count("order")
    assert site.served_certificate(site.ports[0], "unknown.example.org") is None
    assert "unknown.example.org" not in site.pebble.log()
    assert site.pebble.log().count("order") == before


def test_a_certificate_can_be_uploaded_before_traffic_arrives(
    site: Site, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """An uploaded certificate reaches all gateways, and an invalid one is rejected."""
    name = "moved.example.com"
    ca = new_local_ca("elsewhere", "example.com", time.time())
    chain, key = ca.sign([name], time.time())
    (tmp_path / "site.pem").write_bytes(chain)
    (tmp_path / "site.key").write_bytes(key)
    files = ["--certificate", str(tmp_path / "site.pem"), "--key", str(tmp_path / "site.key")]
    endpoint_options = ["--endpoint", f"127.0.0.1:{site.gateways[0].internal_port}"]
    assert main.main(["certs", "upload", "other.example.com", *files, *endpoint_options]) == 1
    assert "the certificate does not cover other.example.com" in capsys.readouterr().err
    assert main.main(["certs", "upload", name, *files, *endpoint_options]) == 0
    site.app(name)
    context = ssl.create_default_context(cadata=ca.root.decode())
    for port in site.ports:
        wait_until(lambda port=port: site.served_certificate(port, name, context))  # type: ignore[misc]
    assert name not in site.pebble.log()


def test_a_site_migrates_without_downtime(site: Site, tmp_path: Path) -> None:
    """A domain behind a CDN or on another platform is not ordered over HTTP.

    The reason includes the address. With a delegation, the certificate is issued before the traffic
    moves.
    """
    name, port = "moving.example.com", site.ports[1]
    site.clusters[1].host(app="moving")
    stopping, failed, seen_issuers = threading.Event(), list[str](), Counter[str]()

    def visit(context: ssl.SSLContext) -> None:
        while not stopping.wait(0.1):
            query = dns.message.make_query(name, "A")
            try:
                (found,) = dns.query.udp(query, "127.0.0.1", WAIT_TIMEOUT, site.dns).answer
                with TlsDownstream((found[0].address, port), name, context=context) as client:
                    client.send(f"GET / HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
                    assert client.read_response().status == 200
                seen_issuers[found[0].address] += 1
            except Exception as error:
                failed.append(repr(error))

    with ExternalSite(tmp_path, name, site.web, port) as external, ExitStack() as stack:
        site.point_to(name, external.address)
        context = ssl.create_default_context(cadata=site.pebble.root().decode() + external.root)
        visitor = threading.Thread(target=visit, args=(context,))
        visitor.start()
        stack.callback(visitor.join)
        stack.callback(stopping.set)
        site.app(name)
        wait_until(lambda: site.reason(name).startswith(f"http_answer: {external.address}: "))
        assert name not in site.pebble.log()
        # A forced order is rejected, but that does not affect the next order.
        site.renew(name)
        wait_until(lambda: "; the CA reports unauthorized: " in site.reason(name))
        site.call("PUT", "/api/v3/apps/moving", {})
        domain = f"/api/v3/apps/moving/domains/{name}"
        claim = site.call("PUT", domain, {})
        record = next(entry for entry in claim["records"] if entry["proof"] == "delegation")
        site.record(record["name"], "CNAME", f"{record['value']}.")
        assert site.call("POST", f"{domain}/check", None)["state"] == "active"
        wait_until(lambda: site.certificate_status(name)["next_order_at"])
        site.renew(name)
        for https_port in site.ports:
            wait_until(
                partial(site.served_certificate, https_port, name),
                description=partial(site.certificate_status, name),
            )
        site.point_to(name, "127.0.0.1")
        wait_until(lambda: seen_issuers["127.0.0.1"] >= 20 or failed)
    assert failed == []
    assert seen_issuers[external.address]


def test_a_delegated_order_waits_for_the_wildcard_of_cname_targets(site: Site) -> None:
    """Without *.verify.BASE, the challenge record would hide every domain's CNAME target."""
    name, wildcard = "delegating.example.com", f"*.verify.{BASE_DOMAIN}"
    site.call("DELETE", f"/api/v3/dns/zones/{BASE_DOMAIN}/rrsets/{wildcard}/A", None)
    site.call("PUT", "/api/v3/apps/delegating", {})
    domain = f"/api/v3/apps/delegating/domains/{name}"
    claim = site.call("PUT", domain, {})
    record = next(entry for entry in claim["records"] if entry["proof"] == "delegation")
    site.record(record["name"], "CNAME", f"{record['value']}.")
    site.call("POST", f"{domain}/check", None)
    wait_until(lambda: site.reason(name).startswith(f"dns_wildcard: create {wildcard} "))
    assert name not in site.pebble.log()

    site.call("PUT", "/api/v3/dns/app-wildcards", {"addresses": ["127.0.0.1"]})
    site.renew(name)
    site.wait_until_valid(name)


def test_status_and_metrics_count_certificates(site: Site) -> None:
    """They report counts by state and the time until the earliest expiry."""
    site.app("nowhere.example.com")
    wait_until(lambda: site.certificate_status("nowhere.example.com")["since"])
    shown = site.certificate_status("nowhere.example.com")
    assert (shown["state"], shown["failures"]) == ("missing", 0)
    assert shown["hint"].startswith("create an A, ALIAS or CNAME record")
    assert shown["next_order_at"] > shown["since"]
    status = json.loads(site.gateways[0].internal("/api/v3/status")[1])["certificates"]
    assert status["states"]["missing"]
    assert 0 < status["seconds_left"] < 91 * 86_400
    metrics = site.gateways[0].internal("/metrics")[1].decode()
    assert f'smartgw_certificates{{state="valid"}} {status["states"]["valid"]}.0\n' in metrics


def test_an_unused_certificate_is_deleted(site: Site) -> None:
    """Its key is deleted too, and a name that returns gets a new certificate as usual."""
    name, ended = "gone.here.example.com", int(time.time()) - 31 * 86_400
    asyncio.run(_store(site.nats, CertificateRecord((name,), not_before=1, not_after=ended)))
    wait_until(lambda: certificate_key(name) not in _stored(site.nats))
    site.app(name)
    site.wait_until_valid(name)


def test_private_keys_are_never_exposed(site: Site, tmp_path: Path) -> None:
    """No private key appears in logs, API responses, the shared state or files."""
    encryption_key_file = Encryptor([keyfile.load(site.encryption_key_file)])
    secrets = {
        record: encryption_key_file.open(record, json.loads(value)["key"])
        for record, value in _stored(site.nats).items()
        if json.loads(value).get("key")
    }
    assert len(secrets) >= 3
    # Many keys share the same first line.
    canaries = {record: secret.splitlines()[2] for record, secret in secrets.items()}
    folders = [
        site.nats.folder,
        *(gateway.folder for gateway in site.gateways),
        site.encryption_key_file.parent,
    ]
    assert (site.encryption_key_file.parent / "audit-0.jsonl").stat().st_size
    texts = [
        path.read_bytes() for folder in folders for path in folder.rglob("*") if path.is_file()
    ]
    for path in ("/api/v3/certificates", "/api/v3/status", "/metrics", "/readyz"):
        texts += [gateway.internal(path)[1] for gateway in site.gateways]
    assert any(BASE_DOMAIN.encode() in text for text in texts)
    assert [
        record for record, key in canaries.items() if any(key in entry for entry in texts)
    ] == []


async def _store(server: Nats, record: CertificateRecord) -> None:
    """Write a record as another gateway would."""
    client = await nats.connect(server.url)
    try:
        bucket = await client.jetstream().key_value("smartgw-certs")
        await bucket.put(certificate_key(record.names[0]), record.encode())
    finally:
        await client.close()


def _stored(server: Nats) -> dict[str, bytes]:
    """Return the contents of the certificate bucket by key."""
    return read_values(server.port, "smartgw-certs")


def test_internal_ca(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The internal CA signs names that no public CA would, and a command prints its root.

    11.1: a reload cancels the orders in progress and restarts them.
    """
    port = free_port()
    changes: Config = {
        "listen": {"https": [f"127.0.0.1:{port}"]},
        "acme": {"directories": ["letsencrypt"]},
        "certs": {
            "files": [write_certificate(tmp_path, "other", ["only.smart-app.test"])],
        },
        "encryption": {"key_file": str(seed_file(tmp_path / "own.seed", "own"))},
    }
    nats = Nats(jetstream=True).start()
    cluster = Cluster("own", nats)
    gateway = cluster.gateway(changes)
    endpoint_options = ["--endpoint", f"127.0.0.1:{gateway.internal_port}"]

    def run_command(*words: str) -> str:
        assert main.main(["certs", *words, *endpoint_options]) == 0
        return capsys.readouterr().out

    wait_until(lambda: run_command("list").count(" valid ") == 3)
    context = ssl.create_default_context(cadata=run_command("root"))
    with TlsDownstream(("127.0.0.1", port), f"shop.{BASE_DOMAIN}", context=context) as client:
        assert client.socket.getpeercert() is not None
    assert f"*.{BASE_DOMAIN}" in run_command("show", BASE_DOMAIN)
    assert "Renewal requested" in run_command("renew", BASE_DOMAIN)
    with gateway.changed_settings({"acme": {"directories": []}}):
        wait_until(lambda: " ordered " not in run_command("list"))
    wait_until(lambda: run_command("list").count(" valid ") == 3)
    cluster.stop()
    nats.stop()


def test_a_persistent_dns_record_validates_a_domain(tmp_path: Path) -> None:
    """dns-persist-01 needs neither traffic nor a new record.

    All gateways learn the CA's renewal window. A CAA record for another account prevents an order.
    """
    name = "www.example.com"
    resolver = Resolver(respond_nxdomain)
    changes: Config = {
        "listen": {"https": ["127.0.0.1:0"]},
        "encryption": {"key_file": str(seed_file(tmp_path / "own.seed", "own"))},
        # Names outside our zones have no CAA records.
        "domains": {"resolvers": ["{}:{}".format(*resolver.address)]},
    }
    with Acme2Certifier() as ca, Nats(jetstream=True) as server:
        acme = {"directories": [ca.directory], "profile": "shortlived"}
        cluster = Cluster("own", server)
        gateway = cluster.gateway({**changes, "acme": acme})

        def read() -> dict[str, Any]:
            found: dict[str, Any] = json.loads(gateway.internal("/api/v3/certificates")[1])
            return found

        wait_until(lambda: read()["accounts"])
        (account,) = read()["accounts"].values()
        value = f'"{CAA_IDENTITY}; accounturi={account}"'
        zone = "/api/v3/dns/zones/example.com"
        records = f"{zone}/rrsets/_validation-persist.{name}/TXT"
        for path, body in (
            (zone, {"nameservers": ["ns.example.com."]}),
            (records, {"ttl": 60, "rdata": [value]}),
            ("/api/v3/apps/shop", {"hostnames": [name]}),
        ):
            assert gateway.internal(path, "PUT", body)[0] in (200, 201)

        def stored() -> dict[str, Any]:
            key = certificate_key(name)
            found: dict[str, Any] = json.loads(_stored(server).get(key, b"{}"))
            return found

        wait_until(lambda: any(stored().get("window", ())))
        assert stored()["window"][1] == stored()["not_after"]
        blocking_caa = {"ttl": 60, "rdata": [f'0 issue "{CAA_IDENTITY}; accounturi={account}0"']}
        assert (
            gateway.internal(f"{zone}/rrsets/barred.example.com/CAA", "PUT", blocking_caa)[0] == 201
        )
        hostnames = {"hostnames": ["barred.example.com"]}
        assert gateway.internal("/api/v3/apps/barred", "PUT", hostnames)[0] == 201
        wait_until(lambda: "caa: " in str(read()["certificates"]))
        (order,) = ca.orders()
        assert order["profile"] == "shortlived"
        cluster.stop()
    resolver.close()


def test_https_works_after_a_restart_without_nats(site: Site) -> None:
    """A gateway serves its existing certificates even if its dependencies are down."""
    name, port = f"shop.{BASE_DOMAIN}", site.ports[0]
    wait_until(lambda: site.served_certificate(port, name))
    before, gateway = site.served_certificate(port, name), site.gateways[0]
    gateway.terminate()
    site.nats.kill()
    gateway.spawn()
    wait_until(lambda: site.served_certificate(port, name) == before, description=gateway.log)
    site.nats.start()
    gateway.wait_ready()


def _id(gateway: Gateway) -> str:
    return f"gateway-{gateway.port}"
