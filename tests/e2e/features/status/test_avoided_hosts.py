"""Every view names an avoided host, even at a gateway that has none of the traffic."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest

from smartgw.cli.main import main
from tests.support.api import issuer
from tests.support.apps.upstreams import Connection, Request, Upstream, per_request, serve
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.hosts.container_agent import container, scripted_agent
from tests.support.processes.servers import Valkey

ACME = issuer.token(tenants=["acme"], exp=1 << 34)
OTHER = issuer.token(tenants=["other"], exp=1 << 34)
APPS = ("direct", "boxed", "linked")
WHY = "5xx errors or no response"


class Site:
    """Acme's apps have a bad host, container and URL. Another tenant's app shares the host."""

    def __init__(self, platform: Platform, stack: ExitStack) -> None:
        self.api = platform
        self.repaired = threading.Event()
        cluster = platform.cluster
        processes = {"workers": 2, "shutdown_delay": 0}
        self.busy = cluster.gateway(platform.settings | {"processes": processes})
        for tenant in ("acme", "other"):
            platform.call_ok("PUT", f"tenants/{tenant}", {"networks": ["127.0.0.0/8"]})
        for app in APPS:
            cluster.register(app, tenant="acme")
        cluster.register("neighbor", tenant="other")
        script = per_request(self._respond)
        self.host = cluster.host(script, ["direct", "neighbor"])
        self.good_host = cluster.host(serve, "direct")
        bad = stack.enter_context(closing(Upstream(script)))
        self.good = stack.enter_context(closing(Upstream(serve)))
        self.agent = stack.enter_context(scripted_agent(cluster.new_host_id(), self.busy))
        self.agent.serve(container("bad", "boxed", bad), container("good", "boxed", self.good))
        self.link(bad.address, self.good.address)
        self.bad = {
            "direct": self.host.host_id,
            "boxed": self.agent.host_id("bad"),
            "linked": bad.address,
        }

    def _respond(self, connection: Connection, _: Request) -> None:
        connection.reply(b"", "200 OK" if self.repaired.is_set() else "500 Broken")

    def link(self, *urls: str) -> None:
        rules = {"upstreams": {"u": {"urls": urls}}, "routes": [{"name": "all", "to": "u"}]}
        self.api.call_ok("PUT", "apps/linked/rules?wait=20", rules)

    def avoided(self) -> dict[str, str]:
        return {
            app: item["host"]
            for app in APPS
            for item in self.api.call_ok("GET", f"traffic/apps/{app}")["avoided"]
        }

    def warnings(self, token: str = "") -> set[str]:
        return {
            problem["subject"]["name"]
            for problem in self.api.call_ok("GET", "problems", token=token)["problems"]
            if problem["id"] == "host_avoided" and problem["resolved_at"] is None
        }

    def visit_until(self, condition: Callable[[], bool]) -> None:
        def visit() -> bool:
            for app in APPS * 5:
                self.busy.request(f"{app}.{BASE_DOMAIN}")
            time.sleep(0.5)  # keeps the traffic light
            return condition()

        wait_until(visit, 100, description=lambda: str(self.avoided()))


@pytest.fixture
def site() -> Iterator[Site]:
    with ExitStack() as stack:
        valkey = Valkey().start()
        stack.callback(valkey.stop)
        platform = run_platform(processes={"shutdown_delay": 0}, redis={"servers": [valkey.url]})
        yield Site(stack.enter_context(platform), stack)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("status", "reason", "message"),
    [
        ("500 Broken", "errors", WHY),
        ("404 Not Found", "rejections", "far more 4xx responses than the other hosts"),
    ],
)
def test_a_host_is_named_with_the_reason_unless_avoidance_is_off(
    gateway: Gateway, status: str, reason: str, message: str
) -> None:
    bad = gateway.cluster.host(per_request(lambda connection, _: connection.reply(b"", status)))
    good = gateway.cluster.host(serve, bad.app)

    def is_named() -> bool:
        gateway.request(bad.hostname)
        entries = gateway.host_record(bad.host_id)["avoided"]
        return [(item["reason"], item["message"]) for item in entries] == [(reason, message)]

    def explain() -> tuple[bool, list[str]]:
        """Return the setting, and the hosts that are marked as failing."""
        result = json.loads(gateway.internal(f"/api/v3/explain?host={bad.hostname}")[1])
        failing = [host["host_id"] for host in result["attempts"][0]["hosts"] if host["failing"]]
        return result["policy"]["avoid_bad_hosts"], failing

    wait_until(is_named)
    assert not gateway.host_record(good.host_id)["avoided"]
    assert explain() == (True, [bad.host_id])
    metrics = gateway.internal("/metrics")[1].decode()
    assert f'smartgw_hosts_avoided{{reason="{reason}"}} 1' in metrics

    gateway.cluster.register(bad.app, avoid_bad_hosts=False)
    assert explain() == (False, [])
    wait_until(lambda: not gateway.host_record(bad.host_id)["avoided"])

    gateway.cluster.register(bad.app, avoid_bad_hosts=True)
    wait_until(is_named)
    gateway.cluster.register(bad.app, avoid_bad_hosts=False)  # the next test counts avoided hosts
    wait_until(lambda: not gateway.host_record(bad.host_id)["avoided"])


@pytest.mark.slow
def test_an_avoided_host_is_named(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    def output(token: str, *command: str) -> str:
        assert main([*command, "--endpoint", site.api.url, "--token", token]) == 0
        return " ".join(capsys.readouterr().out.split())

    def are_all_named() -> bool:
        listed = output(ACME, "hosts", "list", "--state", "avoided")
        return site.avoided() == site.bad and listed.count(" avoided ") == 2

    site.visit_until(are_all_named)
    for app, host in site.bad.items():
        assert f"avoided {host} in c1:" in output(ACME, "apps", "show", app)
    assert f"direct: {WHY}" in output(issuer.token(), "hosts", "show", site.host.host_id)
    assert WHY in output(ACME, "hosts")
    for query in ("limit=2", "match=avoided"):
        rows = site.api.call_ok("GET", f"hosts?{query}")["hosts"]
        assert {row["host_id"] for row in rows} == {site.bad["direct"], site.bad["boxed"]}
    assert not site.api.call_ok("GET", "hosts?match=avoided", token=OTHER)["hosts"]
    assert f"{site.host.host_id} healthy" in output(OTHER, "hosts")
    assert b'smartgw_hosts_avoided{reason="errors"} 3' in site.busy.internal("/metrics")[1]

    # Neither an app's last host nor one that has left is avoided, although their scores remain.
    site.good_host.stop()
    site.agent.serve(container("good", "boxed", site.good))
    site.link(site.good.address)
    wait_until(lambda: not site.avoided(), 45)


@pytest.mark.slow
def test_the_warning_lasts_until_the_repair(site: Site) -> None:
    site.visit_until(lambda: site.warnings() == {site.bad["direct"], site.bad["boxed"], "linked"})
    message = site.api.gateway.problems()["host_avoided"]["message"]
    for app, host in site.bad.items():
        assert f"Requests to {app} avoid {host} in c1 ({WHY})." in message
    assert site.warnings(ACME) == set(APPS)
    assert not site.warnings(OTHER)

    # Turning avoidance off does not wait for the 30 seconds for which a warning is held.
    site.api.call_ok("PATCH", "apps/linked", {"avoid_bad_hosts": False})
    wait_until(lambda: site.warnings(ACME) == {"direct", "boxed"}, 20)
    assert "linked" not in site.avoided()

    site.repaired.set()
    site.visit_until(lambda: not site.warnings() and not site.avoided())
