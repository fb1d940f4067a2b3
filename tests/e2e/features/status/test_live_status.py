"""After each fault and each repair, the API's status agrees with what a visitor sees.

The installation has no settings besides its CA. Every test breaks its own app or domain, and reads
the status from the gateways of both clusters with a tenant's token. Unless a test passes
`check=True`, the gateways have to notice the change by themselves.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from typing import Any

import pytest

from smartgw.features.certificates.probes.schedule import MIN_INTERVAL_SECONDS
from smartgw_certs.local import _CLOCK_SKEW, LEAF_LIFETIME
from tests.support.certs.frontend import CAA_IDENTITY, CaFault
from tests.support.domains.platform import BASE_DOMAIN, Platform, run_platform
from tests.support.gateways.gateway import wait_until
from tests.support.machines.internet import LinuxMachine
from tests.support.services.cdn import Cdn, CdnConfig, Mode

pytestmark = [pytest.mark.slow, pytest.mark.needs("curl"), pytest.mark.timeout(900)]

TIMEOUT = 90
GATEWAYS = ("gw-1", "gw-2")
UNUSED_ADDRESS = "10.18.0.250"
IPV6_PREFIX = "2a00:18::"
"""Gateways probe only public addresses. This network exists only between the namespaces."""
_numbers = count(1)


@dataclass
class Site:
    """A hostname, and the path of the app or domain whose status describes it."""

    platform: Platform
    token: str
    hostname: str
    path: str

    def call(self, method: str, body: Any = None, gateway: str = "gw-1") -> Any:
        return self.platform.call(method, self.path, body, gateway=gateway, token=self.token)

    def set_records(self, *records: str) -> None:
        self.platform.internet.set_records(self.hostname, *records)

    def point_at_gateway(self, *other_records: str) -> None:
        self.set_records(f"A {self.platform.gateway.address}", *other_records)

    def add_proof(self, proof: str) -> None:
        (record,) = (item for item in self.call("GET")["records"] if item["proof"] == proof)
        value = f"CNAME {record['value']}." if proof == "cname" else f"TXT {record['value']}"
        self.platform.internet.set_records(record["name"], value)

    def upload_certificate(self, *, seconds_left: int) -> None:
        age = (LEAF_LIFETIME - _CLOCK_SKEW).total_seconds() - seconds_left
        chain, key = self.platform.internet.issue_certificate(self.hostname, age=age)
        body = {"certificate": chain, "key": key}
        self.platform.call("PUT", f"/certificates/{self.hostname}", body)

    def check(self) -> None:
        """Send the request of `smartgw domains check`, or for an app, of `smartgw debug probe`."""
        if "/domains/" in self.path:
            response = self.platform.request("POST", f"{self.path}/check", token=self.token)
        else:
            response = self.platform.request("GET", f"/probes/{self.hostname}/ticket")
        assert response.status in (200, 429), response.error

    def renew_certificate(self) -> None:
        path = f"/certificates/{self.hostname}/renew"
        # The response is 409 while an earlier attempt is still running.
        wait_until(lambda: self.platform.request("POST", path).status == 204)

    def expect(
        self,
        state: str,
        cause: str = "",
        *,
        check: bool = False,
        gateways: tuple[str, ...] = GATEWAYS,
        timeout: float = TIMEOUT,
    ) -> None:
        """Wait until the gateways report a state, and a visitor sees what that state promises.

        Args:
            cause: A text that the reason, message or next step must contain.
            check: Whether to keep requesting checks, like a customer who waits for the result.
        """
        is_live = state in ("live", "degraded")
        deadline = time.monotonic() + timeout
        while True:
            if check:
                self.check()
            statuses = [self.call("GET", gateway=name)["status"] for name in gateways]
            is_reported = all(_matches(status, state, cause) for status in statuses)
            is_late = time.monotonic() > deadline
            if is_reported or is_late:
                visit = self.platform.visit(self.hostname)
                if is_reported and visit.works == is_live:
                    break
                assert not is_late, f"expected {state} ({cause}), got {visit} and {statuses}"
            time.sleep(1)
        elapsed = time.monotonic() - deadline + timeout
        print(f"{self.path} after {elapsed:.0f} s: {visit} {statuses[0]}")
        for status in statuses:
            assert status["live"] == visit.works
            assert bool(status["reason"]) == bool(status["next_step"]) == (state != "live"), status

    def expect_problem(self, *, reported: bool = True) -> None:
        """Wait until one of the tenant's problems names the hostname, or until none does."""

        def problems() -> str:
            return str(_open_problems(self.platform, token=self.token))

        wait_until(lambda: (self.hostname in problems()) == reported, TIMEOUT, problems)


class Tenant:
    """Creates apps and domains, and deletes them after a test."""

    def __init__(self, platform: Platform, token: str) -> None:
        self._platform = platform
        self._token = token
        self._paths: list[str] = []

    def add_app(self, app_id: str, owner: str = "main") -> Site:
        path = f"/apps/{app_id}"
        self._platform.call("PUT", f"{path}?wait=30", {"tenant": "acme", "owner": owner})
        self._paths.append(path)
        return Site(self._platform, self._token, f"{app_id}.{BASE_DOMAIN}", path)

    def add_domain(self, app_id: str = "shop") -> Site:
        hostname = f"customer-{next(_numbers)}.example.org"
        site = Site(self._platform, self._token, hostname, f"/apps/{app_id}/domains/{hostname}")
        site.call("PUT", {})
        self._paths.append(site.path)
        wait_until(lambda: self._platform.request("GET", site.path, gateway="gw-2").status == 200)
        return site

    def add_live_domain(self, app_id: str = "shop", proof: str = "txt") -> Site:
        site = self.add_domain(app_id)
        site.point_at_gateway()
        site.add_proof(proof)
        site.expect("live", check=True)
        return site

    def close(self) -> None:
        for path in reversed(self._paths):
            self._platform.call("DELETE", path if "/domains/" in path else f"{path}?force=true")


def _matches(status: dict[str, Any], state: str, cause: str) -> bool:
    explanation = f"{status['reason']} {status['message']} {status['next_step']}"
    return status["state"] == state and cause in explanation


def _open_problems(platform: Platform, gateway: str = "gw-1", token: str = "") -> list[Any]:
    problems = platform.call("GET", "/problems", gateway=gateway, token=token)["problems"]
    # Unlike a release, a source checkout has no compiled code.
    return [item for item in problems if not item["resolved_at"] and item["id"] != "not_compiled"]


@contextmanager
def _dropping(machine: LinuxMachine, packets: str) -> Iterator[None]:
    """Make a machine's firewall drop the incoming packets that match an nftables expression."""
    chain = f"chain in {{ type filter hook input priority 0; {packets} drop; }}"
    machine.run(f"nft 'table ip fault {{ {chain}; }}'")
    try:
        yield
    finally:
        machine.run("nft delete table ip fault")


@contextmanager
def _ipv6(platform: Platform, *names: str) -> Iterator[None]:
    """Give these machines the addresses 1, 2, ... in `IPV6_PREFIX`."""
    machines = [platform.internet.machines[name] for name in names]
    for number, machine in enumerate(machines, start=1):
        machine.run(f"ip address add {IPV6_PREFIX}{number}/64 dev eth0 nodad")
    try:
        yield
    finally:
        for machine in machines:
            machine.run("ip -6 address flush dev eth0 scope global")


@contextmanager
def _behind_cdn(site: Site, mode: Mode, *, exempt_challenges: bool = False) -> Iterator[None]:
    """Run a CDN that forces HTTPS. The site's DNS record still points to it afterward."""
    internet = site.platform.internet
    machine = internet.machines["cdn"]
    config = CdnConfig(
        address=machine.address,
        origin=site.platform.gateway.address,
        certificate="".join(internet.issue_certificate(site.hostname)),
        origin_ca=internet.trust.read_text(),
        mode=mode,
        exempt_challenges=exempt_challenges,
    )
    with machine.network.inside(), Cdn(config):
        site.set_records(f"A {machine.address}")
        yield


@pytest.fixture(scope="module")
def platform(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Platform]:
    """Two clusters, the app `shop`, and `previous`, the server of a customer's previous site."""
    with run_platform(tmp_path_factory.mktemp("net")) as platform:
        platform.add_gateway("gw-2", "west")
        platform.call("PUT", "/apps/shop", {"tenant": "acme", "owner": "main"})
        platform.add_host("shop-1", "shop")
        platform.internet.add_machine("cdn")
        previous = platform.internet.add_machine("previous")
        certificate = platform.internet.issue_certificate("parked.example.org")
        (previous.disk / "home/server.pem").write_text("".join(certificate))
        previous.start("exec openssl s_server -www -port 443").wait_for("ACCEPT")
        previous.start("exec python -m http.server --bind :: 80").wait_for("Serving")
        yield platform


@pytest.fixture(scope="module")
def token(platform: Platform) -> str:
    return platform.create_token("smartgw tokens create backend --tenant acme")


@pytest.fixture
def tenant(platform: Platform, token: str) -> Iterator[Tenant]:
    tenant = Tenant(platform, token)
    yield tenant
    tenant.close()


@pytest.fixture(scope="module")
def neglected_site(platform: Platform, token: str) -> Site:
    """A domain that has lost its address. An early test requests it, to shorten the last one."""
    site = Tenant(platform, token).add_live_domain()
    site.set_records()
    return site


def test_a_healthy_installation_has_no_problems(platform: Platform, tenant: Tenant) -> None:
    tenant.add_live_domain(proof="cname")

    def problems() -> list[Any]:
        return [item for name in GATEWAYS for item in _open_problems(platform, name)]

    wait_until(lambda: not problems(), TIMEOUT, problems)


# ---- DNS ----


@pytest.mark.usefixtures("neglected_site")
def test_dns_mistakes_during_setup(platform: Platform, tenant: Tenant) -> None:
    site = tenant.add_domain()
    site.expect("pending", "no record was found")

    site.set_records(f"CNAME shop.{BASE_DOMAIN}.")
    site.expect("pending", "ownership_incorrect", check=True)

    site.set_records()
    site.add_proof("txt")
    site.expect("pending", "no_address", check=True)

    site.set_records(f"A {platform.internet.machines['previous'].address}")
    site.expect("pending", "wrong_address", check=True)

    site.point_at_gateway()
    site.expect("live", check=True)


def test_dns_record_is_created_late_without_a_check(tenant: Tenant) -> None:
    site = tenant.add_domain()
    site.expect("pending", "no record was found")
    site.add_proof("cname")
    site.expect("live", timeout=240)


@pytest.mark.parametrize("cause", ["no_address", "wrong_address", "unreachable"])
def test_dns_stops_pointing_at_the_gateway(platform: Platform, tenant: Tenant, cause: str) -> None:
    records = {
        "no_address": [],
        "wrong_address": [f"A {platform.internet.machines['previous'].address}"],
        "unreachable": [f"A {UNUSED_ADDRESS}"],
    }
    site = tenant.add_live_domain()
    site.set_records(*records[cause])
    site.expect("down", cause, check=True)
    site.expect_problem()
    site.point_at_gateway()
    site.expect("live", check=True)
    site.expect_problem(reported=False)


def test_dns_loses_the_cname(tenant: Tenant) -> None:
    site = tenant.add_live_domain(proof="cname")
    site.set_records()
    site.expect("down", check=True)
    site.add_proof("cname")
    site.expect("live", check=True)


def test_dns_has_a_stray_aaaa_record(platform: Platform, tenant: Tenant) -> None:
    site = tenant.add_live_domain()
    with _ipv6(platform, "previous", "visitor", *GATEWAYS):
        site.point_at_gateway(f"AAAA {IPV6_PREFIX}1")
        site.expect("down", f"{IPV6_PREFIX}1", check=True)

        # If nothing answers at the address, clients fall back to IPv4.
        site.point_at_gateway(f"AAAA {IPV6_PREFIX}99")
        site.expect("degraded", f"{IPV6_PREFIX}99", check=True)

        site.point_at_gateway()
        site.expect("live", check=True)


def test_dns_has_a_stray_aaaa_record_that_no_gateway_can_probe(tenant: Tenant) -> None:
    site = tenant.add_live_domain()
    site.point_at_gateway(f"AAAA {IPV6_PREFIX}1")
    site.expect("degraded", f"{IPV6_PREFIX}1", check=True)
    site.point_at_gateway()
    site.expect("live", check=True)


def test_dns_loses_the_base_domain(platform: Platform, token: str) -> None:
    app = Site(platform, token, f"shop.{BASE_DOMAIN}", "/apps/shop")
    app.expect("live")
    platform.internet.set_records(f"*.{BASE_DOMAIN}")
    try:
        app.expect("down", "no_address", check=True)
    finally:
        platform.internet.set_records(f"*.{BASE_DOMAIN}", f"A {platform.gateway.address}")
    app.expect("live", check=True)


def test_firewall_blocks_https(platform: Platform, tenant: Tenant) -> None:
    site = tenant.add_live_domain()
    with _dropping(platform.gateway, "tcp dport 443 tcp flags == syn"):
        site.expect("down", "firewall", check=True)
    site.expect("live", check=True)


# ---- certificates ----


def test_certificate_is_forbidden_by_caa(tenant: Tenant) -> None:
    site = tenant.add_domain()
    site.point_at_gateway('CAA 0 issue "other-ca.example.net"')
    site.add_proof("txt")
    site.expect("pending", "CAA", check=True)
    site.point_at_gateway(f'CAA 0 issue "{CAA_IDENTITY}"')
    site.expect("live", check=True)


@pytest.mark.parametrize(
    ("fault", "cause"), [("down", "the CA cannot be reached"), ("rejecting", "forbids")]
)
def test_certificate_is_not_issued(
    platform: Platform, tenant: Tenant, fault: CaFault, cause: str
) -> None:
    existing = tenant.add_live_domain()
    with platform.ca.fault(fault):
        site = tenant.add_domain()
        site.add_proof("cname")
        site.expect("pending", cause, check=True)
        existing.expect("live")
    site.renew_certificate()
    site.expect("live")


def test_certificate_of_an_app_expires(platform: Platform, tenant: Tenant) -> None:
    app = tenant.add_app("expiring")
    host = platform.add_host("expiring-1", "expiring")
    app.expect("live")
    with platform.ca.fault("rejecting"):
        app.upload_certificate(seconds_left=30)
        app.expect("degraded", "certificate_expiring")
        app.expect("down", "certificate_expired")
        app.expect_problem()
    app.renew_certificate()
    app.expect("live")
    app.expect_problem(reported=False)
    host.run("kill $(cat host.pid)")


# ---- CDNs ----


def test_cdn_is_turned_on_for_a_live_domain(tenant: Tenant) -> None:
    site = tenant.add_live_domain(proof="cname")
    with _behind_cdn(site, "flexible"):
        site.expect("down", "cdn_redirect_loop", check=True)
    with _behind_cdn(site, "full"):
        site.expect("live", check=True)
    site.expect("down", "unreachable", check=True)
    with _behind_cdn(site, "strict"):
        site.expect("live", check=True)


def test_cdn_in_full_mode_allows_the_first_certificate(tenant: Tenant) -> None:
    site = tenant.add_domain()
    with _behind_cdn(site, "full"):
        site.add_proof("txt")
        site.expect("live", check=True)


def test_cdn_in_strict_mode_blocks_the_first_certificate(tenant: Tenant) -> None:
    site = tenant.add_domain()
    with _behind_cdn(site, "strict"):
        site.add_proof("txt")
        site.expect("pending", "cdn_strict", check=True)
    with _behind_cdn(site, "strict", exempt_challenges=True):
        site.expect("live", check=True)


def test_cdn_mode_decides_whether_expiry_is_an_outage(platform: Platform, tenant: Tenant) -> None:
    site = tenant.add_live_domain()
    with platform.ca.fault("rejecting"):
        site.upload_certificate(seconds_left=30)
        with _behind_cdn(site, "strict"):
            site.expect("degraded", check=True)
            site.expect("down")
        with _behind_cdn(site, "full"):
            site.expect("degraded", "expired", check=True)
    with _behind_cdn(site, "full"):
        site.renew_certificate()
        site.expect("live")


# ---- hosts, apps and clusters ----


def _expect_all(sites: list[Site], state: str, gateways: tuple[str, ...] = GATEWAYS) -> None:
    for site in sites:
        site.expect(state, gateways=gateways)


def test_host_and_app_faults(platform: Platform, tenant: Tenant) -> None:
    app = tenant.add_app("blog")
    app.expect("pending", "host")
    host = platform.add_host("blog-1", "blog")
    sites = [app, tenant.add_live_domain("blog")]
    _expect_all(sites, "live")

    host.run("kill -KILL $(cat app.pid)")
    _expect_all(sites, "down")
    platform.start_app(host)
    _expect_all(sites, "live")

    host.run("kill $(cat host.pid)")
    _expect_all(sites, "down")
    platform.start_host(host)
    _expect_all(sites, "live")

    host.power_off()
    _expect_all(sites, "down")
    host.power_on()
    platform.start_app(host)
    platform.start_host(host)
    _expect_all(sites, "live")

    platform.gateway.run("smartgw apps suspend blog")
    _expect_all(sites, "down")
    platform.gateway.run("smartgw apps resume blog")
    _expect_all(sites, "live")
    host.run("kill $(cat host.pid)")


def test_owner_cluster_faults(platform: Platform, tenant: Tenant) -> None:
    """Reads work throughout, because the visitor's cluster has a host."""
    owner = platform.internet.machines["gw-2"]
    app = tenant.add_app("wiki", owner="west")
    replica = platform.add_host("wiki-1", "wiki")
    primary = platform.add_host("wiki-2", "wiki", cluster="west")
    sites = [app, tenant.add_live_domain("wiki")]
    _expect_all(sites, "live")

    primary.run("kill $(cat host.pid)")
    _expect_all(sites, "read_only")
    assert platform.visit(app.hostname).read == "ok"
    platform.start_host(primary)
    _expect_all(sites, "live")

    with _dropping(owner, "tcp dport 8443"), _dropping(platform.gateway, "tcp dport 8443"):
        _expect_all(sites, "read_only", gateways=("gw-1",))
    _expect_all(sites, "live")

    owner.power_off()
    try:
        _expect_all(sites, "read_only", gateways=("gw-1",))
        assert platform.visit(app.hostname).read == "ok"
    finally:
        owner.power_on()
        owner.start("exec smartgw run")
        owner.run("until smartgw apps show wiki; do sleep 1; done")
    _expect_all(sites, "live")

    replica.run("kill $(cat host.pid)")
    _expect_all(sites, "live")
    primary.run("kill $(cat host.pid)")


def test_routine_probes_notice_a_deleted_record(neglected_site: Site) -> None:
    neglected_site.expect("down", "no_address", timeout=2 * MIN_INTERVAL_SECONDS)
    neglected_site.point_at_gateway()
    neglected_site.expect("live", check=True)
