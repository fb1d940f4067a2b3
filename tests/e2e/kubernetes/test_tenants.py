"""The controller's guards and tenants, on an installation that `init` made."""

import asyncio
import ssl
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import time
from typing import Any

import pytest

from smartgw.base.permissions import TENANT_HEADER
from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.kubernetes.admin_client import AdminClient
from smartgw.kubernetes.applier import Applier
from smartgw.kubernetes.connection import connect_pinned
from smartgw.kubernetes.ingress_classes import read_classes
from smartgw.kubernetes.model import (
    IngressClass,
    Port,
    Source,
    Translation,
    TranslationSettings,
)
from smartgw.kubernetes.translation import translate
from smartgw.machine.supervisor.token_store import TokenSharing
from tests.support.apps.upstreams import Upstream
from tests.support.clients.raw_http import Downstream
from tests.support.clients.tls import TlsDownstream, shared_ca
from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes.ingresses import (
    CLASS_NAME,
    Object,
    ingress,
    objects_of,
    service,
    tls_secret,
)
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import run
from tests.support.processes.servers import free_port_range

API = f"https://api.{DOMAIN}"
TENANTS = {"shop": "acme", "rival": "guest"}
POLICY = TranslationSettings(
    classes={CLASS_NAME: IngressClass(address="shared")}, tenants=TENANTS, base_domains=(DOMAIN,)
)
ALLOWLIST = {"whitelist-source-range": "192.0.2.0/24"}


class Controller:
    """The part of a controller that writes to an installation."""

    def __init__(self, machine: InstalledMachine, store: Path) -> None:
        self.machine = machine
        self.store = store
        self.applier = Applier(AdminClient(self.client), holder="main")

    def client(self) -> ApiClient:
        address = "127.0.0.1", self.machine.ports.peers
        connect = partial(connect_pinned, address, self.store / "agent")
        token = (self.store / "controller").read_text().strip()
        return ApiClient(ApiEndpoint(API, token, connect=connect))

    def sync(self, *items: Object, policy: TranslationSettings = POLICY) -> dict[str, str]:
        """Make these the cluster's objects, and return the problem of each refused one."""
        asyncio.run(self.applier.refresh())
        services = [service("web", namespace) for namespace in (*TENANTS, "hr")]
        policy = replace(
            policy,
            site_certificates=self.applier.site_certificates(),
            named_policies=asyncio.run(AdminClient(self.client).named_policies()),
        )
        translation = translate(objects_of([*services, *items]), policy)
        while (outcome := asyncio.run(self.applier.apply(translation, policy))).pending:
            pass
        return {source.name: verdict.message for source, verdict in outcome.failures.items()}

    def status(self, hostname: str, path: str = "/", port: int = 0) -> int:
        """Return the status of a plain HTTP request. No pods run, so an open route returns 503."""
        with Downstream(("127.0.0.1", port or self.machine.ports.http)) as client:
            client.send(f"GET {path} HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
            return client.read_response().status

    def certificate(self, hostname: str, port: int = 0) -> bytes | None:
        """Return the certificate that is served for a hostname, if any."""
        address = "127.0.0.1", port or self.machine.ports.https
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        try:
            with TlsDownstream(address, hostname, context=context) as client:
                return client.socket.getpeercert(binary_form=True)
        except OSError:
            return None


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Controller]:
    store = tmp_path_factory.mktemp("k8s")
    pool = free_port_range(8)
    env = {"SMARTGW_LISTEN__POOL": f"127.0.0.1:{pool[0]}-{pool[-1]}"}
    with InstalledMachine(store, env=env) as machine:
        tenants = [f"--controller-tenant={tenant}" for tenant in TENANTS.values()]
        machine.init(f"--token-store={store}", "--controller-token", *tenants)
        wait_until((store / "controller").exists)
        yield Controller(machine, store)


@pytest.fixture
def controller(installed: Controller) -> Controller:
    for tenant in TENANTS.values():
        installed.machine.api.put(f"/api/v3/tenants/{tenant}", {"suspended": False})
    assert not installed.sync()
    return installed


def site(name: str, namespace: str, **options: Any) -> Object:
    return ingress(name, {"/": "web"}, host=f"{name}.example", namespace=namespace, **options)


def test_the_token_reaches_only_its_tenants(controller: Controller) -> None:
    controller.machine.api.put("/api/v3/apps/bank", {"tenant": "bank"})
    client = controller.client()
    assert client.request("DELETE", "/api/v3/apps/bank").status == 404
    assert client.request("GET", "/api/v3/apps", None, {TENANT_HEADER: "bank"}).status == 403
    assert not controller.sync(site("shop", "shop"))
    path = "/api/v3/apps/site.shop.example"
    assert client.request("DELETE", path, None, {TENANT_HEADER: "guest"}).status == 404


def test_a_tenants_token_cannot_pose_as_the_controller(controller: Controller) -> None:
    created = controller.machine.api.post("/api/v3/tokens", {"name": "own", "tenant": "guest"})
    client = ApiClient(replace(controller.client().gateway, token=created["token"]))
    for headers in ({}, {TENANT_HEADER: "guest"}):
        assert client.request("PUT", "/api/v3/apps/svc.hr.web.80", {}, headers).status == 403
        assert client.request("GET", "/api/v3/listeners", None, headers).status == 403


@pytest.mark.parametrize(
    ("limits", "message"),
    [
        ({"suspended": True}, "suspended"),
        ({"quotas": {"writes_per_minute": 0}}, "writes_per_minute"),
        ({"quotas": {"supplied_certificates": 0}}, "supplied_certificates"),
    ],
)
def test_a_tenants_limits_stop_only_its_own_objects(
    controller: Controller, limits: Object, message: str
) -> None:
    controller.machine.api.put("/api/v3/tenants/guest", limits)
    items = []
    for name in TENANTS:
        items += [
            site(name, name, tls=[{"secretName": name}]),
            tls_secret(name, f"{name}.example", name),
        ]
    failures = controller.sync(*items)
    assert failures.keys() == {"rival"}
    assert message in failures["rival"]


def test_a_namespace_cannot_take_a_name_below_another_tenants_wildcard(
    controller: Controller,
) -> None:
    body = {"tenant": "bank", "hostnames": ["*.bank.example"]}
    controller.machine.api.put("/api/v3/apps/wildcard", body)
    assert controller.sync(site("www.bank", "hr")).keys() == {"www.bank"}


def test_a_certificate_needs_the_tenants_own_hostname(controller: Controller) -> None:
    assert not controller.sync(site("shop", "shop"))
    chain, key = shared_ca().sign(["shop.example"], time())
    body = {
        "hostnames": ["shop.example"],
        "renew": False,
        "certificate": chain.decode(),
        "key": key.decode(),
    }
    put = partial(controller.client().request, "PUT", "/api/v3/certificates/shop")
    assert put(body | {"tenant": "guest"}).detail("reason") == "name_taken"
    assert put(body).status == 403
    assert put(body | {"tenant": "acme"}).status == 201


def test_ports_are_limited_by_tenant_and_by_namespace(controller: Controller) -> None:
    controller.machine.api.put("/api/v3/tenants/guest", {"quotas": {"listener_ports": 1}})
    ports = tuple(
        Port(Source("Gateway", namespace, "main"), number, f"{namespace}-{number}", tls=False)
        for namespace in ("hr", "rival", "shop")
        for number in range(1, 9)
    )
    outcome = asyncio.run(controller.applier.apply(Translation(ports=ports), POLICY))
    listeners = [port.listener for port in outcome.ports]
    assert listeners == ["hr-1", "hr-2", "hr-3", "hr-4", "rival-1", "shop-1", "shop-2"]


def test_a_private_login_server_needs_a_grant(controller: Controller) -> None:
    machine = controller.machine
    status = partial(controller.status, "pay.example")
    connections: list[object] = []
    with closing(Upstream(connections.append)) as server:
        login = {"auth-url": f"https://127.0.0.1:{server.port}/"}
        assert not controller.sync(site("pay", "hr", annotations=login))
        wait_until(lambda: status() == 503)
        assert not connections
        machine.api.put("/api/v3/tenants/default", {"networks": ["127.0.0.0/8"]})
        wait_until(lambda: status() and connections)


def test_a_class_is_served_only_at_its_own_address(controller: Controller) -> None:
    classes = read_classes(['lan={"defaultCertificate": "shop/default"}'])
    policy = replace(POLICY, classes={**POLICY.classes, **classes})
    internal = partial(site, ingressClassName="lan")
    assert not controller.sync(
        tls_secret("default", "default.example"),
        tls_secret("own", "wiki.example"),
        internal("wiki", "shop", tls=[{"secretName": "own"}]),
        internal("admin", "rival", tls=[{"hosts": ["admin.example"]}]),
        internal("both", "hr", annotations=ALLOWLIST),
        ingress("public", {"/": "web"}, host="both.example", namespace="hr"),
        policy=policy,
    )
    bindings = controller.machine.api.get("/api/v3/listeners")["listeners"]
    http, https = (each["port"] for each in sorted(bindings, key=lambda each: each["tls"]))
    wait_until(lambda: controller.status("both.example", port=http) == 403)
    wait_until(lambda: controller.status("both.example") == 503)
    assert controller.status("wiki.example", port=http) == 308
    assert controller.status("wiki.example", "/.well-known/acme-challenge/x", http) == 503
    assert b"wiki.example" in (controller.certificate("wiki.example", https) or b"")
    assert b"default.example" in (controller.certificate("admin.example", https) or b"")

    # A gateway that has just started responds to unknown hostnames with 503.
    wait_until(lambda: controller.status("unknown.example") == 404)
    key = f"wiki.example@{bindings[0]['listener']}"
    tricks = ("wiki.example", f"wiki.example:{http}", key, key.replace("@", "%40"))
    for name in (*tricks, f"site.{key}.{DOMAIN}", f"svc.shop.web.80.{DOMAIN}"):
        assert controller.status(name) in (400, 404), name
        assert controller.status(name, f"http://{name}/") in (400, 404), name
        assert b"wiki.example" not in (controller.certificate(name) or b"")


def test_a_hostname_without_its_secret_still_redirects(controller: Controller) -> None:
    assert not controller.sync(site("pending", "shop", tls=[{"secretName": "missing"}]))
    wait_until(lambda: controller.status("pending.example") == 308)
    assert controller.certificate("pending.example") is None
    assert controller.status("pending.example", "/.well-known/acme-challenge/token") != 308


def test_a_certificate_is_served_until_its_replacement_exists(controller: Controller) -> None:
    hostname = "vault.example"
    old = tls_secret("old", hostname)
    assert not controller.sync(site("vault", "shop", tls=[{"secretName": "old"}]), old)
    wait_until(lambda: controller.certificate(hostname))
    before = controller.certificate(hostname)

    renamed = site("vault", "shop", tls=[{"secretName": "new"}])
    assert not controller.sync(renamed, old)
    # Once a later change is applied, so are the controller's.
    controller.machine.api.put("/api/v3/apps/later?wait=30", {})
    assert controller.certificate(hostname) == before
    assert not controller.sync(renamed, old, tls_secret("new", hostname) | {"type": "Opaque"})
    wait_until(lambda: controller.certificate(hostname) not in (None, before))


def test_a_regular_expression_widens_every_guard_of_its_hostname(controller: Controller) -> None:
    hostname = "blog.example"
    assert not controller.sync(
        site("blog", "shop"),
        ingress("login", {"/wp-login": "web"}, ALLOWLIST | {"use-regex": "true"}, host=hostname),
        ingress("admin", {"/admin": "web"}, ALLOWLIST, host=hostname),
    )
    wait_until(lambda: controller.status(hostname, "/wp-login") == 403)
    expected = {"/wp-login.php": 403, "/admin.php": 403, "/WP-Login.php": 403, "/about": 503}
    assert {path: controller.status(hostname, path) for path in expected} == expected


def test_plain_http_is_refused() -> None:
    code, _, errors = run("controller", "--service=a/b", "--endpoint=gateway.invalid:9080")
    assert code == 1
    assert "over plain HTTP" in errors


def test_the_pinned_key_follows_a_rotation(controller: Controller) -> None:
    store = controller.store
    (store / "old").write_text((store / "agent").read_text())
    release = partial(
        run,
        *("controller", "--release=other", f"--endpoint={API}"),
        f"--peer-address=127.0.0.1:{controller.machine.ports.peers}",
        f"--token-file={store / 'controller'}",
    )
    assert controller.machine.run("gateways", "rotate", "cluster-key")[0] == 0
    assert "nothing was sent" in release(f"--pin-file={store / 'old'}")[2]
    wait_until(lambda: release(f"--pin-file={store / 'agent'}")[0] == 0)
    assert not controller.sync(site("shop", "shop"))


def test_the_token_keeps_a_former_tenant_while_it_has_records(controller: Controller) -> None:
    assert not controller.sync(site("shop", "shop"))
    sharing = TokenSharing.load(controller.machine.directory)
    assert sharing is not None
    replace(sharing, controller_tenants=["new"]).save(controller.machine.directory)

    def tenants() -> object:
        return controller.client().get("/api/v3/whoami")["tenants"]

    wait_until(lambda: tenants() == ["acme", "default", "new"], description=tenants)
    sharing.save(controller.machine.directory)
    wait_until(lambda: tenants() == ["acme", "default", "guest"], description=tenants)


def test_a_deleted_tenant_does_not_block_the_next_token(controller: Controller) -> None:
    """Otherwise, the token would expire for all the other tenants."""
    machine = controller.machine
    machine.api.put("/api/v3/tenants/gone", {})
    machine.api.delete("/api/v3/tenants/gone")
    sharing = TokenSharing.load(machine.directory)
    assert sharing is not None
    wanted = [*sharing.controller_tenants, "gone", "new"]
    replace(sharing, controller_tenants=wanted).save(machine.directory)

    def tenants() -> object:
        return controller.client().get("/api/v3/whoami")["tenants"]

    wait_until(lambda: tenants() == ["acme", "default", "guest", "new"], description=tenants)
    sharing.save(machine.directory)


def test_an_ingress_is_closed_until_its_tenant_has_the_policy(
    controller: Controller, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    api = controller.machine.api
    guarded = site("wiki", "shop")
    guarded["metadata"]["annotations"] = {"smartgw.policy": "office"}
    office = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}
    api.put("/api/v3/policies/office?tenant=guest", office)
    controller.sync(guarded)
    (route, _) = api.get("/api/v3/apps/site.wiki.example/rules")["routes"]
    assert route["plugins"] == [{"respond": {"status": 503}}]

    api.put("/api/v3/policies/office?tenant=acme", office)
    capsys.readouterr()
    assert not controller.sync(guarded)
    wait_until(lambda: controller.status("wiki.example") == 403)
    # Warnings go through the log, which has the format that `--json` selects.
    assert "lose the guard respond" in caplog.text
    assert "lose the guard" not in capsys.readouterr().err
    assert "not-found" not in api.get("/api/v3/apps/site.wiki.example")["access"]["message"]

    api.put("/api/v3/secrets/key?tenant=acme", {"value": "hunter2hunter2"})
    leak = {"plugins": [{"headers": {"request": {"set": {"X-Key": "secret:key"}}}}]}
    assert (
        "would pass secrets"
        in api.request("PUT", "/api/v3/policies/office?tenant=acme", leak).error
    )
