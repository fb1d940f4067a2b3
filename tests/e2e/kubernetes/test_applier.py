"""The objects of two Kubernetes clusters, applied to two real gateway clusters."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.kubernetes.admin_client import AdminClient
from smartgw.kubernetes.applier import Applier
from smartgw.kubernetes.model import (
    CONTROLLER_NAME,
    ApplyOutcome,
    Certificate,
    IngressClass,
    Port,
    Source,
    Translation,
    TranslationSettings,
)
from smartgw.kubernetes.translation import translate
from tests.support.apps.upstreams import Connection, Upstream
from tests.support.clients.raw_http import Downstream
from tests.support.clients.tls import write_certificate
from tests.support.clusters.federation import Federation
from tests.support.gateways.config_changes import apply, call
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, seed_file, wait_until
from tests.support.hosts.container_agent import container, join_token, scripted_agent
from tests.support.kubernetes.ingresses import objects_of, tls_secret
from tests.support.kubernetes.objects import Object, service
from tests.support.processes.servers import free_port

pytestmark = pytest.mark.slow

BACKEND = "svc.shop.web.80"
ALLOWLIST = {"nginx.ingress.kubernetes.io/whitelist-source-range": "192.0.2.0/24"}
COMMON = [
    {
        "kind": "GatewayClass",
        "metadata": {"name": "ours"},
        "spec": {"controllerName": CONTROLLER_NAME},
    },
    service("shop", "web", {}),
    service("shop", "other", {}),
]


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("applier")
    settings: dict[str, Any] = {
        "encryption": {"key_file": str(seed_file(folder / "encryption.seed", "state"))}
    }
    for name in ("east", "west"):
        port = free_port()
        settings[name] = {"listen": {"pool": f"127.0.0.1:{port}-{port}"}}
    with Federation(folder, ("east", "west"), settings=settings) as both:
        yield both


class Side:
    """One cluster's gateway, and the part of its controller that writes to the gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.policy = TranslationSettings(
            classes={"ours": IngressClass(address="shared")}, base_domains=(BASE_DOMAIN,)
        )
        self.restart()

    def restart(self, holder: str = "", cluster_uid: str = "") -> None:
        client = ApiClient(ApiEndpoint(f"127.0.0.1:{self.gateway.internal_port}"))
        self.applier = Applier(
            AdminClient(lambda: client),
            holder=holder or self.gateway.cluster.cluster_id,
            cluster_uid=cluster_uid,
        )

    def sync(self, *objects: Object, refresh: bool = True) -> ApplyOutcome:
        """Make these the cluster's objects."""
        if refresh:
            apply(self.gateway)  # waits for the other cluster's writes
            asyncio.run(self.applier.refresh())
        policy = replace(self.policy, site_tenants=self.applier.site_tenants())
        translation = translate(objects_of([*COMMON, *objects]), policy)
        while (outcome := self.apply(translation)).pending:
            pass
        apply(self.gateway)
        return outcome

    def apply(self, translation: Translation) -> ApplyOutcome:
        return asyncio.run(self.applier.apply(translation, self.policy))

    def etags(self) -> dict[str, str]:
        apps = call(self.gateway, "GET", "/api/v3/apps?limit=1000")["apps"]
        return {app["app_id"]: app["etag"] for app in apps}

    def status(self, name: str, path: str = "/") -> int:
        """Return the status for a hostname. 503 means that the request got to a backend."""
        return self.gateway.request(f"{name}.example", path).status


@pytest.fixture
def sides(federation: Federation) -> Iterator[tuple[Side, Side]]:
    east, west = map(Side, federation.gateways.values())
    yield east, west
    east.sync()
    west.sync()
    assert east.etags() == {}


def ingress(
    name: str,
    *,
    host: str = "",
    path: str = "/",
    backend: str = "web",
    annotations: dict[str, str] | None = None,
) -> Object:
    target = {"service": {"name": backend, "port": {"number": 80}}}
    paths = [{"path": path, "pathType": "Prefix", "backend": target}]
    rules = [{"host": f"{host or name}.example", "http": {"paths": paths}}]
    return {
        "kind": "Ingress",
        "metadata": {"namespace": "shop", "name": name, "annotations": annotations},
        "spec": {"ingressClassName": "ours", "rules": rules},
    }


def reasons(outcome: ApplyOutcome) -> dict[str, str]:
    return {source.name: verdict.reason for source, verdict in outcome.failures.items()}


def pod(name: str) -> closing[Upstream]:
    def respond(connection: Connection) -> None:
        while True:
            connection.request()
            connection.reply(name.encode())

    return closing(Upstream(respond))


def test_the_same_route_in_two_clusters_is_one_app_that_fails_over(
    sides: tuple[Side, Side],
) -> None:
    east, west = sides
    metadata = {"namespace": "shop", "name": "main"}
    listeners = [{"name": "http", "port": 80, "protocol": "HTTP"}]
    route = {
        "parentRefs": [{"name": "main"}],
        "hostnames": ["shop.example"],
        "rules": [{"backendRefs": [{"name": "web", "port": 80}]}],
    }
    objects = (
        {
            "kind": "Gateway",
            "metadata": metadata,
            "spec": {"gatewayClassName": "ours", "listeners": listeners},
        },
        {"kind": "HTTPRoute", "metadata": metadata, "spec": route},
    )
    ports = {}
    for side in sides:
        outcome = side.sync(*objects)
        assert (outcome.failures, len(outcome.backends)) == ({}, 1)
        ((port, ports[side]),) = outcome.ports.items()
    site = f"site.shop.example@{port.listener}"
    assert {name for name in east.etags() if "shop" in name} == {site, BACKEND}

    def served_by(side: Side, method: str = "GET") -> str:
        with Downstream(("127.0.0.1", ports[side])) as client:
            client.send(
                f"{method} / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 0\r\n\r\n".encode()
            )
            response = client.read_response()
        return response.body.decode() if response.status == 200 else str(response.status)

    with (
        pod("east") as east_pod,
        pod("west") as west_pod,
        scripted_agent("e", east.gateway, token=join_token(east.gateway, apps=["svc.*"])) as agent,
        scripted_agent("w", west.gateway, token=join_token(west.gateway, apps=["svc.*"])) as other,
    ):
        agent.serve(container("a", BACKEND, east_pod))
        other.serve(container("a", BACKEND, west_pod))
        for method in ("GET", "POST"):
            assert [served_by(side, method) for side in sides] == ["east", "west"]

        agent.publish()
        wait_until(lambda: served_by(east) == "west", description=lambda: served_by(east))
        assert {served_by(east, method) for method in ("GET", "POST") * 5} == {"west"}
        agent.serve(container("b", BACKEND, east_pod))
        assert served_by(east) == "east"

        assert not east.sync().backends
        assert {site, BACKEND} <= west.etags().keys()
        assert served_by(west) == "west"


def test_a_new_guard_does_not_wait_for_another_cluster(sides: tuple[Side, Side]) -> None:
    east, west = sides
    unguarded = (ingress("root", host="shop"),)
    guarded = (*unguarded, ingress("admin", host="shop", path="/admin", annotations=ALLOWLIST))
    east.sync(*unguarded)
    west.sync(*unguarded)

    # East has not seen West join, so only the precondition prevents it from overwriting the site.
    outcome = east.sync(*guarded, refresh=False)
    assert reasons(outcome)["admin"] == "Conflicted"
    assert all("--release west" in verdict.message for verdict in outcome.failures.values())
    assert east.status("shop", "/admin") == west.status("shop", "/admin") == 403
    assert east.status("shop") == 503
    wait_until(lambda: "routes_differ" in west.gateway.problems())
    assert west.gateway.problems()["routes_differ"]["severity"] == "warning"

    before = east.etags()
    east.restart()
    east.sync(*guarded)
    assert "GuardNotEnforced" not in reasons(west.sync(*unguarded)).values()
    assert east.etags() == before

    assert not east.sync(*unguarded).failures
    assert east.status("shop", "/admin") == 503
    east.sync(*guarded)
    assert not west.sync(*guarded).failures
    assert east.status("shop", "/admin") == west.status("shop", "/admin") == 403
    assert not east.sync(*guarded).failures
    wait_until(lambda: "routes_differ" not in west.gateway.problems())


def test_controllers_with_the_same_name_keep_their_own_apps(sides: tuple[Side, Side]) -> None:
    east, west = sides
    east.restart(holder="same")
    east.sync(ingress("shop"))
    for _ in ("first start", "restart"):
        east.restart(holder="same", cluster_uid="bbbbbbbb-1")
        west.restart(holder="same", cluster_uid="aaaaaaaa-2")
        assert not east.sync(ingress("shop")).failures
        assert not west.sync(ingress("blog")).failures
        assert {"site.shop.example", "site.blog.example"} <= east.etags().keys()
    assert west.applier.holders() == {"same", "same-aaaaaaaa"}


def test_old_backends_serve_until_a_dead_cluster_is_released(
    sides: tuple[Side, Side], capsys: pytest.CaptureFixture[str]
) -> None:
    east, west = sides
    east.sync(ingress("shop"))
    west.sync(ingress("shop"), ingress("west-only"))
    moved = ingress("shop", backend="other")
    east.restart()
    outcome = east.sync(moved)
    assert reasons(outcome) == {"shop": "Conflicted"}
    assert {backend.service for backend in outcome.backends} == {"web", "other"}
    wait_until(
        lambda: east.gateway.problems().get("routes_differ", {}).get("severity") == "warning"
    )

    release = ["controller", "--endpoint", f"127.0.0.1:{east.gateway.internal_port}", "--release"]
    assert main([*release, "wset"]) == 0
    assert "holds no apps. These controllers do: east, west." in capsys.readouterr().out
    assert main([*release, "west"]) == 0
    assert "3 apps of controller west" in capsys.readouterr().out
    assert not east.sync(moved).failures
    assert east.etags().keys() == {"site.shop.example", "svc.shop.other.80"}


def test_a_newcomer_with_a_guard_offers_no_pods_and_blocks_nobody(sides: tuple[Side, Side]) -> None:
    east, west = sides
    east.sync(ingress("shop"))
    before = east.etags()
    outcome = west.sync(ingress("shop", annotations=ALLOWLIST))
    assert reasons(outcome) == {"shop": "GuardNotEnforced"}
    assert not outcome.backends
    assert east.etags() == before
    assert not east.sync(ingress("shop", backend="other")).failures


def test_refused_apps_block_no_others_and_foreign_apps_are_kept(sides: tuple[Side, Side]) -> None:
    east, _ = sides
    forged = {"tenant": "acme", "labels": {"k8s/served": "x"}}
    foreign = {"manual": {"hostnames": ["taken.example"]}, "site.squatted.example": {}}
    foreign["svc.shop.other.80"] = forged  # type: ignore[assignment]
    apply(east.gateway, apps=foreign)
    before = east.etags()
    healthy = [ingress(f"ok-{number}") for number in range(5)]
    broken = [ingress("taken"), ingress("squatted"), ingress("stolen", backend="other")]
    outcome = east.sync(*healthy, *broken)
    assert reasons(outcome) == {
        "taken": "Refused",
        "squatted": "Conflicted",
        "stolen": "BackendNotRegistered",
    }
    assert {backend.service for backend in outcome.backends} == {"web"}
    assert [east.status(name) for name in ("ok-0", "ok-4", "stolen")] == [503, 503, 500]

    east.restart()
    east.sync()
    assert east.etags() == before
    apply(east.gateway, delete=[f"apps/{app_id}" for app_id in foreign])


def test_no_certificate_is_stored_for_another_apps_hostname(sides: tuple[Side, Side]) -> None:
    east, _ = sides
    apply(east.gateway, apps={"manual": {"tenant": "acme", "hostnames": ["taken.example"]}})
    objects: list[Object] = []
    for name in ("taken", "free"):
        secured = ingress(name)
        secured["spec"]["tls"] = [{"secretName": name}]
        objects += (secured, tls_secret(name, f"{name}.example"))
    outcome = east.sync(*objects)
    stored = call(east.gateway, "GET", "/api/v3/certificates?renew=false")["certificates"]
    apply(east.gateway, delete=["apps/manual"])
    assert reasons(outcome) == {"taken": "Refused"}
    assert [record["hostnames"] for record in stored] == [["free.example"]]


def test_editing_a_site_claims_no_other_hostname(sides: tuple[Side, Side]) -> None:
    east, _ = sides
    east.sync(ingress("shop"))
    stored = call(east.gateway, "GET", "/api/v3/apps/site.shop.example")
    edited = {"labels": stored["labels"], "hostnames": ["shop.example", "victim.example"]}
    apply(east.gateway, apps={"site.shop.example": edited})
    asyncio.run(east.applier.refresh())
    assert east.applier.site_tenants() == {"shop.example": "default"}


def test_edits_are_undone_but_other_settings_are_kept(sides: tuple[Side, Side]) -> None:
    east, _ = sides
    site = "site.shop.example"
    east.sync(ingress("shop", annotations=ALLOWLIST))
    stored = call(east.gateway, "GET", f"/api/v3/apps/{site}")
    edited = {"labels": stored["labels"] | {"team": "a"}, "limit": 9_999, "hostnames": []}
    apply(east.gateway, apps={site: edited})
    assert east.status("shop") != 403
    east.sync(ingress("shop", annotations=ALLOWLIST))
    assert east.status("shop") == 403
    stored = call(east.gateway, "GET", f"/api/v3/apps/{site}")
    assert (stored["limit"], stored["labels"]["team"]) == (9_999, "a")


def test_only_the_objects_decide_who_can_reach_a_site(sides: tuple[Side, Side]) -> None:
    """Anything else would be lost when the controller creates the site again."""
    east, _ = sides
    site = "site.shop.example"
    east.sync(ingress("shop", annotations=ALLOWLIST))
    stored = call(east.gateway, "GET", f"/api/v3/apps/{site}")
    app = {"labels": stored["labels"], "hostnames": stored["hostnames"]}
    guard = {"plugins": [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]}
    changes: list[dict[str, Any]] = [
        {"apps": {site: app | {"policy": "office"}}, "policies": {"office": guard}},
        {"apps": {site: app | {"callers": ["keys"]}}},
        {"apps": {site: app | {"exposure": "internal"}}},
        {"rules": {site: guard}},
        {"rules": {BACKEND: guard}},
        {"delete": [f"rules/{site}"]},
    ]
    for change in changes:
        assert "annotation smartgw.policy" in str(apply(east.gateway, 409, force=True, **change))
    assert east.status("shop") == 403
    assert not east.sync(ingress("shop")).failures
    assert east.status("shop") != 403


def test_a_site_that_cannot_be_deleted_loses_its_routes(sides: tuple[Side, Side]) -> None:
    east, _ = sides
    east.sync(ingress("shop"))
    rules = {"upstreams": {"shop": {"app": "site.shop.example"}}}
    apply(east.gateway, apps={"front": {}}, rules={"front": rules})
    east.sync()
    assert call(east.gateway, "GET", "/api/v3/apps/site.shop.example/rules") == {}
    assert BACKEND not in east.etags()
    apply(east.gateway, delete=["rules/front", "apps/front"])


def test_a_namespace_can_move_to_another_tenant(sides: tuple[Side, Side]) -> None:
    east, _ = sides
    east.sync(ingress("shop"))
    east.policy = replace(east.policy, tenants={"shop": "acme"})
    east.sync(ingress("shop"))  # removes the site, which has reserved the hostname
    assert not east.sync(ingress("shop")).failures
    assert east.applier.site_tenants() == {"shop.example": "acme"}
    assert east.status("shop") == 503


def test_ports_and_certificates_follow_the_translation(
    sides: tuple[Side, Side], tmp_path: Path
) -> None:
    east, _ = sides
    source = Source("Gateway", "shop", "main")

    def translation(listener: str) -> Translation:
        files = write_certificate(tmp_path)
        chain, key = (Path(files[kind]).read_text() for kind in ("certificate", "key"))
        return Translation(
            ports=(Port(source, 443, listener, tls=True),),
            certificates=(Certificate(source, listener, ("*",), chain, key),),
        )

    def certificates() -> list[Any]:
        page = call(east.gateway, "GET", "/api/v3/certificates?renew=false")
        return list(page["certificates"])

    asyncio.run(east.applier.refresh())
    (port,) = east.apply(translation("one")).ports.values()
    (first,) = certificates()
    assert [*east.apply(translation("one")).ports.values()] == [port]
    (renewed,) = certificates()
    assert renewed["name"] == first["name"]
    assert renewed["fingerprint"] != first["fingerprint"]

    # The pool has a single port, which the old Gateway's Service leads to until it is deleted.
    waiting = east.apply(translation("two"))
    assert (waiting.ports, waiting.pending) == ({}, True)
    lingering = east.applier.apply(translation("two"), east.policy, targeted_ports={port})
    assert not asyncio.run(lingering).ports
    assert [*east.apply(translation("two")).ports.values()] == [port]
    assert [record["listener"] for record in certificates()] == ["two"]

    east.restart()
    east.sync()
    assert certificates() == call(east.gateway, "GET", "/api/v3/listeners")["listeners"] == []
