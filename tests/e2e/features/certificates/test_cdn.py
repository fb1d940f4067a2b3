"""A default installation behind nginx as a CDN, with Pebble as the CA."""

import json
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from smartgw_certs.local import new_local_ca
from tests.support.domains.platform import BASE_DOMAIN, Platform, run_platform
from tests.support.gateways.gateway import wait_until
from tests.support.services.cdn import Cdn, CdnConfig, Mode

pytestmark = pytest.mark.slow


class ProxiedPlatform:
    """A platform with the app `shop`, and a CDN for its base domain and for `*.example.com`."""

    def __init__(self, platform: Platform) -> None:
        internet = platform.internet
        self.platform = platform
        self.machine = internet.add_machine("cdn")
        ca = new_local_ca("cdn", "example.com", time.time())
        edge = b"".join(ca.sign(["*.example.com", f"*.{BASE_DOMAIN}"], time.time())).decode()
        roots = internet.trust.read_text()
        with internet.trust.open("ab") as trust:
            trust.write(ca.root)
        self.cdn = Cdn(CdnConfig(self.machine.address, platform.gateway.address, edge, roots))
        platform.call("PUT", "/apps/shop", {})
        platform.add_host("host", "shop")

    def close(self) -> None:
        self.cdn.stop()

    def switch(self, mode: Mode, **options: bool) -> None:
        with self.machine.network.inside():
            self.cdn.switch(mode, **options)

    def proxy(self, name: str) -> None:
        self.platform.internet.set_records(name, f"A {self.machine.address}")

    def claim(self, name: str, proof: str, app: str = "shop") -> None:
        """Claim a domain, and create the record for one proof."""
        claim = self.platform.call("PUT", f"/apps/{app}/domains/{name}", {})
        record = next(entry for entry in claim["records"] if entry["proof"] == proof)
        value = record["value"] if proof == "txt" else record["value"].rstrip(".") + "."
        self.platform.internet.set_records(record["name"], f"{record['type']} {value}")

    def check_until(self, name: str, state: str, verdict: str, app: str = "shop") -> None:
        def matches() -> bool:
            response = self.platform.request("POST", f"/apps/{app}/domains/{name}/check")
            if response.status == 429:
                return False
            checks = json.dumps(response.body["checks"])
            return response.body["state"] == state and f'"{verdict}"' in checks

        wait_until(matches, description=lambda: self.platform.call("GET", f"/apps/{app}/domains"))

    def certificate(self, name: str) -> Any:
        entries = self.platform.call("GET", "/certificates")["certificates"]
        return next((entry for entry in entries if entry["name"] == name), {})

    def wait_until_live(self, name: str) -> None:
        wait_until(
            lambda: self.certificate(name).get("state") == "valid",
            description=lambda: self.certificate(name),
        )
        wait_until(
            lambda: self.platform.visit(name).works, description=lambda: self.platform.visit(name)
        )

    def renew(self, name: str) -> None:
        internet = self.platform.internet
        before = internet.count_certificates(name)
        self.platform.call("POST", f"/certificates/{name}/renew")
        wait_until(
            lambda: internet.count_certificates(name) > before,
            description=lambda: self.certificate(name),
        )
        self.wait_until_live(name)

    def wait_for_status(self, name: str, *, live: bool, next_step: str = "") -> None:
        path = f"/apps/shop/domains/{name}"

        def matches() -> bool:
            self.platform.request("POST", f"{path}/check")
            status = self.platform.call("GET", path)["status"]
            return (status["state"] == "live") is live and next_step in (status["next_step"] or "")

        wait_until(matches, description=lambda: self.platform.call("GET", path)["status"])

    def probe(self, name: str) -> str:
        return self.platform.gateway.run(f"smartgw debug probe {name} || true")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedPlatform]:
    with (
        run_platform(tmp_path_factory.mktemp("cdn")) as platform,
        closing(ProxiedPlatform(platform)) as proxied,
    ):
        yield proxied


def test_first_certificate_and_renewals(site: ProxiedPlatform) -> None:
    name = "full.example.com"
    site.switch("full")
    site.proxy(name)
    site.claim(name, "txt")
    site.check_until(name, "active", "proven")
    site.wait_until_live(name)
    site.switch("strict")
    site.renew(name)
    assert ": verified" in site.probe(name)


def test_strict_mode_names_the_setting(site: ProxiedPlatform) -> None:
    name = "strict.example.com"
    site.switch("strict")
    site.proxy(name)
    site.claim(name, "txt")
    site.check_until(name, "active", "proven")
    site.wait_for_status(name, live=False, next_step="Always Use HTTPS")
    assert name not in site.platform.internet.pebble.log()
    site.switch("strict", exempt_challenges=True)
    site.renew(name)


def test_flexible_mode_names_the_setting(site: ProxiedPlatform) -> None:
    name = "flexible.example.com"
    site.switch("flexible")
    site.proxy(name)
    site.claim(name, "txt")
    site.check_until(name, "active", "proven")
    wait_until(lambda: "redirects followed" in site.platform.visit(name).read)
    assert '"Flexible"' in site.probe(name)
    site.wait_for_status(name, live=False, next_step='"Flexible"')
    site.switch("full")
    site.wait_until_live(name)


def test_hidden_cname_keeps_a_domain_but_proves_nothing(site: ProxiedPlatform) -> None:
    name, platform = "hidden.example.com", site.platform
    site.switch("strict")
    site.claim(name, "cname")
    site.check_until(name, "active", "proven")
    site.wait_until_live(name)

    impostor = platform.internet.add_machine("impostor")
    impostor.start("python -u -", stdin=IMPOSTOR).wait_for("listening")
    platform.internet.set_records(name, f"A {impostor.address}")
    site.check_until(name, "failing", "gone")

    site.proxy(name)
    site.check_until(name, "active", "reachable")
    assert platform.visit(name).works
    site.wait_for_status(name, live=True)

    platform.call("PUT", "/apps/rival", {})
    platform.call("PUT", f"/apps/rival/domains/{name}", {})
    site.check_until(name, "pending", "gone", app="rival")
    site.claim(name, "txt", app="rival")
    site.check_until(name, "active", "proven", app="rival")


IMPOSTOR = f"""
import http.server, urllib.request

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if "/edge/" not in self.path:
            return self.send_error(404)
        body = urllib.request.urlopen("http://shop.{BASE_DOMAIN}" + self.path).read()
        self.wfile.write(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + body)

server = http.server.HTTPServer(("", 80), Handler)
print("listening")
server.serve_forever()
"""
"""Answers probes with the gateway's genuine answer for another hostname."""


def test_orders_without_hairpin_nat(site: ProxiedPlatform) -> None:
    gateway = site.platform.gateway
    rule = f"ip daddr {gateway.address} tcp dport 80 drop"
    gateway.run(
        "nft add table hairpin"
        " && nft 'add chain hairpin out { type filter hook output priority 0; }'"
        f" && nft add rule hairpin out {rule}"
    )
    try:
        site.platform.call("PUT", "/apps/home", {})
        site.platform.add_host("home-host", "home")
        site.wait_until_live(f"home.{BASE_DOMAIN}")
    finally:
        gateway.run("nft delete table hairpin")


def test_the_whole_installation(site: ProxiedPlatform) -> None:
    platform, name = site.platform, f"blog.{BASE_DOMAIN}"
    site.switch("full")
    site.proxy(f"*.{BASE_DOMAIN}")
    platform.call("PUT", "/apps/blog", {})
    platform.add_host("blog-host", "blog")
    site.wait_until_live(name)
    site.switch("strict")
    curl = f"curl --silent --fail --include --cacert {platform.internet.trust}"
    authorization = f"-H 'Authorization: Bearer {platform.token}'"
    apps = platform.visitor.run(f"{curl} {authorization} https://api.{BASE_DOMAIN}/api/v3/apps")
    assert "CF-Ray" in apps
    assert '"blog"' in apps

    def seen_by_app() -> str:
        forged = "-H 'X-Forwarded-For: 192.0.2.66' -H 'X-Forwarded-Host: forged.example'"
        forged += " -H 'Remote-User: forged'"
        return site.machine.run(f"{curl} {forged} --interface 203.0.113.7 https://{name}/")

    site.machine.run("ip address add 203.0.113.7/32 dev lo")
    assert "203.0.113.7" not in seen_by_app()
    platform.gateway.run(f"""smartgw config set 'proxy.cdns=["{site.machine.address}/32"]'""")
    wait_until(lambda: "203.0.113.7" in seen_by_app())
    assert "forged" not in seen_by_app()
    assert "192.0.2.66" not in seen_by_app()

    platform.add_gateway("gw-2")
    site.wait_until_live(name)
