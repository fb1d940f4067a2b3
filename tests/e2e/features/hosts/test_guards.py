"""Guards and host quotas hold on an installation that `init` made."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.container_agent import listing_engine
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import SMARTGW, Program

pytestmark = pytest.mark.extended

OFFICE = [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]


@pytest.fixture(scope="module")
def machine() -> Iterator[InstalledMachine]:
    with tempfile.TemporaryDirectory() as folder, InstalledMachine(Path(folder)) as machine:
        machine.init()
        yield machine


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def status(machine: InstalledMachine, app_id: str) -> int:
    with Downstream((machine.address, machine.ports.http)) as client:
        client.send(f"GET / HTTP/1.1\r\nHost: {app_id}.{DOMAIN}\r\n\r\n".encode())
        return client.read_response().status


def healthy_hosts(machine: InstalledMachine, app_id: str) -> int:
    return int(machine.api.get(f"/api/v3/apps/{app_id}/host-presence")["healthy_hosts"])


def start_agent(
    machine: InstalledMachine,
    cleanup: ExitStack,
    app_id: str,
    *containers: dict[str, str],
    token: str = "",
) -> None:
    """Run a Docker agent (by default with the app's own token) for containers with these labels."""
    token = token or machine.api.post(f"/api/v3/apps/{app_id}/join-tokens", {})["join"]
    app = cleanup.enter_context(closing(Upstream(serve)))
    common = {"smartgw.app": app_id, "smartgw.port": str(app.port)}
    labels = {f"c{number}": common | extra for number, extra in enumerate(containers)}
    engine = cleanup.enter_context(closing(Upstream(listing_engine(**labels))))
    home = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    options = ["docker", "--join", token, "--key", str(home / "key")]
    environment = {**os.environ, "DOCKER_HOST": f"tcp://127.0.0.1:{engine.port}"}
    agent = Program([*SMARTGW, "host", *options], env=environment)
    cleanup.callback(agent.communicate)
    cleanup.callback(agent.kill)


def guarded_rules(match: dict[str, object]) -> dict[str, object]:
    guarded = {"name": "guarded", "match": [match], "plugins": OFFICE, "to": "nothing"}
    routes = [guarded, {"name": "rest", "to": "nothing"}]
    return {"routes": routes, "upstreams": {"nothing": {"status": 404}}}


def test_a_match_on_the_host_header_is_rejected(machine: InstalledMachine) -> None:
    machine.api.put("/api/v3/apps/admin", {})
    rules = guarded_rules({"headers": {"hOst": f"admin.{DOMAIN}"}})
    response = machine.api.request("PUT", "/api/v3/apps/admin/rules", rules)
    assert response.status >= 400
    assert 'use "hostnames"' in response.error


def test_omitting_the_server_name_does_not_avoid_a_guard(machine: InstalledMachine) -> None:
    machine.api.put("/api/v3/apps/staff", {"plain_http": True})
    for name, expected in (("staff", 421), ("other", 404)):
        rules = guarded_rules({"sni": [f"{name}.{DOMAIN}"]})
        machine.api.put("/api/v3/apps/staff/rules?wait=30&force=true", rules)
        assert status(machine, "staff") == expected
        assert "misdirected" not in str(machine.api.get(f"/api/v3/explain?host=staff.{DOMAIN}"))


def test_a_container_with_another_proxys_login_is_not_served(
    machine: InstalledMachine, cleanup: ExitStack
) -> None:
    machine.api.put("/api/v3/apps/wiki", {})
    login = {"traefik.http.routers.wiki.middlewares": "authelia@docker"}
    start_agent(machine, cleanup, "wiki", login, {})
    wait_until(lambda: healthy_hosts(machine, "wiki"))
    assert healthy_hosts(machine, "wiki") == 1


def test_containers_count_toward_the_host_quota(
    machine: InstalledMachine, cleanup: ExitStack
) -> None:
    machine.api.put("/api/v3/tenants/greedy", {"quotas": {"hosts": 6}})
    for name in ("greedy", "modest"):
        machine.api.put(f"/api/v3/apps/{name}?wait=30", {"tenant": name, "plain_http": True})
    start_agent(machine, cleanup, "greedy", *[{}] * 120)
    wait_until(lambda: healthy_hosts(machine, "greedy") >= 5)
    start_agent(machine, cleanup, "modest", {})
    wait_until(lambda: status(machine, "modest") == 200)
    assert healthy_hosts(machine, "greedy") == 5  # the agent is a host too
    refusal = machine.api.request("POST", "/api/v3/apps/greedy/join-tokens", {})
    assert "the usage is 6" in refusal.error

    machine.api.put("/api/v3/tenants/greedy", {"quotas": {"hosts": 200}})
    wait_until(lambda: healthy_hosts(machine, "greedy") == 120)
    machine.api.put("/api/v3/tenants/greedy", {"quotas": {"hosts": 3}})
    wait_until(lambda: healthy_hosts(machine, "greedy") == 2)


def test_an_agent_cannot_use_up_another_tenants_quota(
    machine: InstalledMachine, cleanup: ExitStack
) -> None:
    for name in ("victim", "rival"):
        machine.api.put(f"/api/v3/apps/{name}?wait=30", {"tenant": name})
    token = machine.api.post("/api/v3/join-tokens", {"role": "host", "apps": ["*@rival"]})["join"]
    start_agent(machine, cleanup, "victim", {}, token=token)

    def usage(tenant: str) -> int:
        quotas = machine.api.get(f"/api/v3/tenants/{tenant}/quotas")["quotas"]
        return int(next(quota["usage"] for quota in quotas if quota["name"] == "hosts"))

    wait_until(lambda: usage("victim") or usage("rival"))
    assert (usage("victim"), usage("rival")) == (0, 1)
