"""HTTPS under a base domain that is hosted elsewhere, with Pebble and PowerDNS."""

import contextlib
import json
import os
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.cli.main import main
from smartgw.features.gateways.records import NO_DOMAIN
from tests.support.apps.upstreams import Upstream, serve
from tests.support.certs.pebble import Pebble
from tests.support.clients.tls import TlsDownstream
from tests.support.dns.provider import API_KEY, PdnsProvider
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file, wait_until
from tests.support.hosts.container_agent import container, join_token, scripted_agent
from tests.support.processes.servers import Nats, free_port

CAN_BIND_PORT_53 = os.geteuid() == 0


class Site:
    """Two clusters with one gateway each. Pebble validates over HTTP at the second only."""

    def __init__(self, stack: contextlib.ExitStack, folder: Path) -> None:
        nats = stack.enter_context(Nats(jetstream=True))
        self.dns = PdnsProvider(BASE_DOMAIN, f"x.{BASE_DOMAIN}", standard_port=CAN_BIND_PORT_53)
        stack.enter_context(self.dns)
        http_port = free_port()
        self.pebble = Pebble(dns_port=self.dns.port)
        self.pebble.set_http01_port(http_port)
        stack.enter_context(self.pebble)
        self.base = f"x.{BASE_DOMAIN}"
        self.ports = (free_port(), free_port())
        self.clusters = [Cluster(name, nats) for name in ("one", "two")]
        self.gateways: list[Gateway] = []
        for cluster, port in zip(self.clusters, self.ports, strict=True):
            stack.callback(cluster.stop)
            listen = {"https": [f"127.0.0.1:{port}"]}
            if self.gateways:
                listen["http"] = [f"127.0.0.1:{http_port}"]
            changes: dict[str, object] = {
                "base_domains": [self.base],
                "hostnames": [f"api.{self.base}"],
                "listen": listen,
                "acme": {
                    "directories": [self.pebble.directory],
                    "tls_ca": self.pebble.ca_file.read_text(),
                    "http_port": http_port,
                },
                "domains": {
                    "private_networks": ["127.0.0.0/8"],
                    "resolvers": [f"127.0.0.1:{self.dns.port}"],
                },
                "encryption": {"key_file": str(seed_file(folder / "encryption.seed", "shared"))},
                # Each default directory lists one cluster, which would not wait for the other.
                "peers": {"file": None},
                "log": {"audit": str(folder / "audit.jsonl")},
            }
            gateway = Gateway(cluster, changes)
            cluster.gateways.append(gateway)
            self.gateways.append(gateway)
        for gateway in reversed(self.gateways):
            gateway.start()

    def register(self, app_id: str, **fields: object) -> None:
        status, body = self.gateways[0].internal(f"/api/v3/apps/{app_id}", "PUT", fields)
        assert status == 201, body

    @contextlib.contextmanager
    def another_base(self, domain: str) -> Iterator[None]:
        def use(base: str) -> None:
            body = {"settings": {"base_domains": [base], "hostnames": [f"api.{base}"]}}
            status, text = self.gateways[0].internal("/api/v3/settings", "PATCH", body)
            assert status == 200, text

        use(domain)
        yield
        use(self.base)

    def names_served(self, name: str, port: int) -> list[str]:
        """Return the names in the valid certificate for a label or hostname, if there is one."""
        hostname = name if "." in name else f"{name}.{self.base}"
        context = ssl.create_default_context(cadata=self.pebble.root().decode())
        with (
            contextlib.suppress(ssl.SSLError, ConnectionError),
            TlsDownstream(("127.0.0.1", port), hostname, context=context) as client,
        ):
            certificate = client.socket.getpeercert() or {}
            return sorted(str(entry[1]) for entry in certificate["subjectAltName"])
        return []

    def wait_for_names(self, label: str, names: list[str]) -> None:
        wait_until(
            lambda: all(self.names_served(label, port) == names for port in self.ports),
            description=lambda: self.gateways[0].internal("/api/v3/certificates"),
        )

    def listed(self) -> set[str]:
        _, body = self.gateways[0].internal("/api/v3/certificates")
        return {entry["name"] for entry in json.loads(body)["certificates"]}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("certificates")


@pytest.fixture(scope="module")
def site(folder: Path) -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        yield Site(stack, folder)


def test_each_existing_app_gets_a_certificate_without_a_dns_method(site: Site) -> None:
    site.register("private", exposure="internal")
    site.register("registered", label="shop")
    join_token(site.gateways[0], apps=["wiki"])
    assert site.names_served("stranger", site.ports[0]) == []
    for label in ("api", "shop", "wiki"):
        site.wait_for_names(label, [f"{label}.{site.base}"])
    unwanted = {f"{label}.{site.base}" for label in ("private", "registered", "stranger")}
    assert not unwanted & site.listed()
    wait_until(lambda: "certificate_needed" not in site.gateways[0].problems())


def test_a_labeled_app_and_its_hostname_get_certificates(site: Site) -> None:
    """The label alone is enough."""
    gateway = site.gateways[0]
    hostname = f"www.{BASE_DOMAIN}"
    token = join_token(gateway, apps=["*"], hostnames=[hostname])
    with (
        contextlib.closing(Upstream(serve)) as app,
        scripted_agent("node", gateway, token=token) as agent,
    ):
        agent.publish(
            container("a", "blog", app), container("b", "home", app, hostnames=(hostname,))
        )
        site.wait_for_names("blog", [f"blog.{site.base}"])
        site.wait_for_names(hostname, [hostname])


def test_hostnames_get_certificates_without_a_real_base_domain(site: Site) -> None:
    hostname = f"ingress.{BASE_DOMAIN}"
    with site.another_base(NO_DOMAIN):
        site.register("site.ingress", hostnames=[hostname])
        site.wait_for_names(hostname, [hostname])


def test_an_app_at_a_base_domain_gets_a_certificate_without_a_dns_method(site: Site) -> None:
    base = f"y.{BASE_DOMAIN}"
    with site.another_base(base):
        site.register("main", label="www", hostnames=[base])
        for hostname in (base, f"www.{base}"):
            site.wait_for_names(hostname, [hostname])


@pytest.mark.skipif(not CAN_BIND_PORT_53, reason="the zone's name server must listen on port 53")
def test_a_dns_provider_replaces_them_with_a_wildcard(
    site: Site, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def set_provider(provider: str, **fields: str) -> int:
        path = folder / "dns.toml"
        path.write_text("".join(f'{name} = "{value}"\n' for name, value in fields.items()))
        options = ["--provider", provider, "--credentials", str(path)]
        gateway = site.gateways[0]
        endpoint = ["--endpoint", f"127.0.0.1:{gateway.internal_port}"]
        return main(["certs", "dns-provider", site.base, *options, *endpoint])

    server = site.dns.api_url
    assert set_provider("powerdsn", auth_token=API_KEY)
    assert "choose from: aliyun" in capsys.readouterr().err
    assert set_provider("powerdns", token=API_KEY)
    assert "these fields: auth_token, pdns_server" in capsys.readouterr().err
    # The URL appears in the library's exception, as the keys of some providers do.
    assert set_provider("powerdns", auth_token="wrong", pdns_server=f"{server}/{API_KEY}")
    error = capsys.readouterr().err
    assert "HTTP 40" in error
    assert API_KEY not in error

    assert set_provider("powerdns", auth_token=API_KEY, pdns_server=server) == 0
    wildcard = [f"*.{site.base}", site.base]
    path = f"/api/v3/certificates/{site.base}"
    wait_until(lambda: json.loads(site.gateways[0].internal(path)[1]).get("state") == "valid")
    site.register("later")
    site.wait_for_names("later", wildcard)
    assert f"later.{site.base}" not in site.listed()
    assert site.dns.texts(f"_acme-challenge.{site.base}") == []

    # The other gateway never saw the file, but can order by itself.
    site.gateways[0].terminate()
    issued = len(site.pebble.issued())
    assert site.gateways[1].internal(f"/api/v3/certificates/{site.base}/renew", "POST")[0] == 204
    wait_until(lambda: len(site.pebble.issued()) > issued)
    audit = (folder / "audit.jsonl").read_text()
    assert "certificate.dns_provider" in audit
    assert API_KEY not in audit + "".join(gateway.log() for gateway in site.gateways)

    # An app at the base domain takes over its certificate, so the wildcard needs another one.
    gateway = site.gateways[1]
    assert gateway.internal("/api/v3/apps/apex", "PUT", {"hostnames": [site.base]})[0] == 201
    path = f"/api/v3/certificates/*.{site.base}"

    def has_separate_wildcard() -> bool:
        certificate = json.loads(gateway.internal(path)[1])
        return (certificate["hostnames"], certificate["state"]) == (wildcard[:1], "valid")

    wait_until(has_separate_wildcard, description=lambda: gateway.internal(path))
