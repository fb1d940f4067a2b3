"""Every served app has a record and an owner, and a deleted app stays deleted."""

import json
import os
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from smartgw_hosts.joining.token import JoinToken
from tests.support.apps.upstreams import Connection, Upstream, serve
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.container_agent import listing_engine
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT

GUARD = {"plugins": [{"respond": {"status": 401}}]}


class Site:
    """An installation, and a server that all of its hosts forward to."""

    def __init__(self, machine: InstalledMachine, upstream: Upstream, folder: Path) -> None:
        self.machine = machine
        self.api = machine.api
        self._upstream = upstream
        self._folder = folder

    def invite(self, *apps: str) -> str:
        return str(self.api.post("/api/v3/join-tokens", {"apps": apps, "uses": 5})["join"])

    def apply(self, **change: object) -> Any:
        return self.api.post("/api/v3/changes?wait=30", change)

    def roll_back(self, change: Any) -> None:
        self.api.post("/api/v3/rollbacks?wait=30", {"generation": change["generation"]})

    def status(self, label: str) -> int:
        """Return the status of an anonymous request, even if the name has no certificate."""
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        address = ("127.0.0.1", self.machine.ports.https)
        with suppress(OSError), closing(HTTPConnection(f"{label}.{DOMAIN}")) as connection:
            plain = socket.create_connection(address, WAIT_TIMEOUT)
            connection.sock = context.wrap_socket(plain, server_hostname=connection.host)
            connection.request("GET", "/")
            return connection.getresponse().status
        return 0

    def refusals(self, app_id: str) -> set[str]:
        hosts = self.api.get("/api/v3/hosts")["hosts"]
        refused = (app for host in hosts for app in host["refused_apps"])
        return {app["reason"] for app in refused if app["app_id"] == app_id}

    @contextmanager
    def _run(self, *args: str, **env: str) -> Iterator[Program]:
        env = {**os.environ, "XDG_STATE_HOME": str(self._folder), **env}
        process = Program([*SMARTGW, "host", *args], env=env)
        try:
            yield process
        finally:
            process.kill()
            process.communicate(WAIT_TIMEOUT)

    @contextmanager
    def host(self, token: str, *apps: str) -> Iterator[Program]:
        options = [f"--key={self._folder}/{apps[0]}.seed", *(f"--app={app}" for app in apps)]
        with self._run(self._upstream.address, "--force", "--join", token, *options) as process:
            yield process

    @contextmanager
    def agent(self, *apps: str) -> Iterator[Program]:
        port = str(self._upstream.port)
        labels = {app: {"smartgw.app": app, "smartgw.port": port} for app in apps}
        options = ["docker", "--join", self.invite("*"), f"--key={self._folder}/{apps[0]}.seed"]
        with (
            closing(Upstream(listing_engine(**labels))) as engine,
            self._run(*options, DOCKER_HOST=f"tcp://127.0.0.1:{engine.port}") as process,
        ):
            yield process


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("m")
    with InstalledMachine(folder) as machine, closing(Upstream(serve)) as upstream:
        machine.init()
        site = Site(machine, upstream, folder)
        wait_until(lambda: site.status("unknown") == 404)
        yield site


def test_a_running_host_does_not_bring_back_a_deleted_app(site: Site) -> None:
    apps = ("wiki", "applied", "pruned", "undone")
    site.apply(apps={"wiki": {}, "applied": {}}, rules={"wiki": GUARD, "applied": GUARD})
    site.apply(apps={"pruned": {}}, rules={"pruned": GUARD}, manager="git")
    created = site.apply(apps={"undone": {}}, rules={"undone": GUARD})
    token = site.invite("*")
    with site.host(token, *apps, "unmanaged"):
        wait_until(lambda: site.status("unmanaged") == 200)
        assert [*map(site.status, apps)] == [401] * 4
        deleted = site.api.request("DELETE", "/api/v3/apps/wiki?wait=30").body
        site.apply(delete=["apps/applied", "rules/applied"])
        site.apply(manager="git", prune=True, force=True)
        site.roll_back(created)
        assert [*map(site.status, apps)] == [404] * 4
        assert site.status("unmanaged") == 200
        wait_until(lambda: "app_not_served" in json.dumps(site.api.get("/api/v3/problems")))
    invitation = site.api.post("/api/v3/join-tokens", {"apps": ["wiki"]})
    assert "wiki was deleted" in invitation["warnings"][0]["message"]
    assert "smartgw rollback" in invitation["warnings"][0]["message"]
    with site.host(token, *apps, "later") as host:
        wait_until(lambda: site.status("later") == 200)
        assert [*map(site.status, apps)] == [404] * 4
        assert site.refusals("wiki") == {"app_deleted"}
        wait_until(lambda: "wiki was deleted" in host.errors)
        site.roll_back(deleted)
        assert site.apply(apps={"applied": {}})["warnings"][0]["code"] == "exposed"
        assert [*map(site.status, apps)] == [401, 200, 404, 404]


@pytest.mark.smoke
def test_a_labeled_or_invited_app_reserves_its_subdomain(site: Site) -> None:
    site.invite("invited")
    with site.agent("shop") as agent:
        wait_until(lambda: site.status("shop") == 200, description=lambda: agent.errors)
        for label in ("shop", "invited"):
            thief = {"label": label, "tenant": "rival"}
            assert site.api.request("PUT", "/api/v3/apps/site.thief", thief).status == 409
        site.apply(delete=["apps/shop"])
        wait_until(lambda: "shop was deleted" in agent.errors)
        assert site.status("shop") == 404


@pytest.mark.smoke
def test_a_platform_wildcard_does_not_match_a_tenants_app(site: Site) -> None:
    site.apply(apps={"grafana": {"tenant": "acme"}})
    with site.agent("grafana", "loki") as agent:
        wait_until(lambda: site.status("loki") == 200, description=lambda: agent.errors)
        assert site.status("grafana") == 503
        wait_until(lambda: "grafana belongs to a tenant" in agent.errors)


def test_a_tenants_wildcard_registers_apps_within_its_quota(site: Site) -> None:
    site.apply(tenants={"small": {"apps": 1}}, apps={"ours": {}})
    with site.host(site.invite("*@small"), "first", "second", "ours"):
        wait_until(lambda: site.refusals("second") == {"not_registered"})
        wait_until(lambda: site.status("first") == 200)
        assert site.api.get("/api/v3/apps/first")["tenant"] == "small"
        assert (site.status("second"), site.status("ours")) == (404, 503)


@pytest.mark.smoke
def test_a_former_owners_host_does_not_serve_the_next_owner(site: Site) -> None:
    apps = ("moved", "reused", "kept")
    site.apply(apps={app: {"tenant": "acme"} for app in apps})
    with site.host(site.invite(*apps), *apps):
        wait_until(lambda: [*map(site.status, apps)] == [200] * 3)
        site.apply(delete=["apps/reused"])
        site.apply(apps={"moved": {"tenant": "rival"}, "reused": {"tenant": "rival"}}, force=True)
        assert [*map(site.status, apps)] == [503, 503, 200]


def test_a_deleted_apps_hosts_say_why_they_do_not_serve_a_new_app(site: Site) -> None:
    token = site.invite("stays", "shared")
    with site.host(site.invite("single"), "single") as host:
        wait_until(lambda: site.status("single") == 200)
        site.apply(delete=["apps/single", "apps/shared"])
        site.apply(apps={"single": {}, "shared": {}})
        wait_until(lambda: "its app was deleted" in host.errors, description=lambda: host.errors)
        assert site.status("single") == 503
    with site.host(token, "stays", "shared") as host:
        wait_until(lambda: "shared was deleted" in host.errors, description=lambda: host.errors)
        wait_until(lambda: (site.status("stays"), site.status("shared")) == (200, 503))


def test_a_verifiers_approval_ends_when_the_app_changes_owner(site: Site) -> None:
    apps = ("sold", "unsold")

    def approve(connection: Connection) -> None:
        while True:
            connection.request()
            connection.reply(json.dumps({"apps": apps, "tenant": "acme"}).encode())

    site.apply(apps={app: {"tenant": "acme"} for app in apps})
    # The gateway did not issue this secret, so it asks the verifier.
    token = replace(JoinToken.parse(site.invite("*")), secret="platform." + "a" * 43).encode()
    with closing(Upstream(approve)) as verifier:
        configured = site.apply(settings={"tunnels": {"verifier_url": verifier.address}})
        with site.host(token, *apps) as host:
            wait_until(lambda: site.status("sold") == 200, description=lambda: host.errors)
            site.apply(apps={"sold": {"tenant": "rival"}}, force=True)
            wait_until(lambda: [*map(site.status, apps)] == [503, 200])
            wait_until(lambda: site.api.get("/api/v3/hosts?app=unsold")["hosts"])
            hosts = site.api.get("/api/v3/hosts?app=unsold")["hosts"]
            for _ in range(2):  # repeating it must not hand the host back to the verifier
                assert site.machine.run("hosts", "revoke", hosts[0]["host_id"])[0] == 0
                assert "revoked" in site.machine.run("hosts", "enrollments")[1]
            wait_until(lambda: site.status("unsold") == 503)
            # Deleting an ordinary enrollment would also hand the host to the verifier.
            path = f"/api/v3/enrollments/{hosts[0]['cluster']}/{hosts[0]['host_id']}"
            site.api.put(path, {"key": site.api.get(path)["key"], "apps": ["unsold"]})
            assert site.machine.run("hosts", "revoke", hosts[0]["host_id"])[0] == 0
            assert site.api.get(path)["apps"] == ["revoked"]
        site.roll_back(configured)


def test_a_rollback_restores_the_domains_of_a_deleted_app(site: Site) -> None:
    site.apply(apps={"sites": {}})
    path = "/api/v3/apps/sites/domains/www.customer.example.com"
    expected = site.api.put(path, {})["records"]
    refused = site.api.request("DELETE", "/api/v3/apps/sites")
    assert (refused.status, refused.detail("reason")) == (409, "needs_force")
    assert "www.customer.example.com" in refused.error
    deleted = site.api.request("DELETE", "/api/v3/apps/sites?force=true&wait=30").body
    assert site.api.request("GET", path).status == 404
    site.roll_back(deleted)
    assert site.api.get(path)["records"] == expected

    site.api.request("DELETE", "/api/v3/apps/sites?force=true")
    site.apply(apps={"sites": {}})
    assert site.api.put(path, {})["records"] != expected
