"""An app that serves a deployment is reachable only through catalogs, on a real gateway."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.api.issuer import token
from tests.support.apps.upstreams import Connection
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

CHAT = "/v1/chat/completions"
ACME = token(tenants=["acme"], exp=1 << 34)


def serve(connection: Connection) -> None:
    while True:
        connection.request()
        body = json.dumps({"usage": {"prompt_tokens": 1, "completion_tokens": 1}}).encode()
        connection.reply(body, "200 OK", "Content-Type: application/json")


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    with run_platform(proxy={"default_catalog": "default"}) as instance:
        yield instance


def catalog(*apps: str, **fields: Any) -> dict[str, Any]:
    deployments = [{"id": app, "app": app} for app in apps]
    return {"callers": ["anyone"], "catalog": {"models": {"m": deployments}}, **fields}


def put(platform: Platform, path: str, body: object, bearer: str = "") -> Any:
    """Write a record, and wait until the gateway has applied it."""
    return platform.call_ok("PUT", f"apps/{path}?wait=60", body, bearer)


def status(platform: Platform, name: str, path: str = CHAT, method: str = "POST") -> int:
    hostname = name if "." in name else f"{name}.{BASE_DOMAIN}"
    return platform.gateway.request(hostname, path, method, body=b'{"model": "m"}').status


def bypasses(platform: Platform) -> dict[str, str]:
    problems = platform.call_ok("GET", "problems")["problems"]
    unresolved = (
        problem
        for problem in problems
        if problem["id"] == "catalog_bypassed" and not problem["resolved_at"]
    )
    return {problem["subject"]["name"]: problem["message"] for problem in unresolved}


def test_deployed_app_is_internal_until_exposed(platform: Platform) -> None:
    """Until it is exposed, a deployed app is unreachable by label, hostname or route.

    `status` reports each app that is exposed.
    """
    platform.cluster.host(serve, "gpu")
    record = {"hostnames": ["gpu.example"]}
    put(platform, "gpu", record)
    put(platform, "front", {})
    put(
        platform,
        "front/rules",
        {"routes": [{"name": "all", "to": "gpu"}], "upstreams": {"gpu": {"app": "gpu"}}},
    )

    def statuses_by_route() -> list[int]:
        return [status(platform, name) for name in ("gpu", "gpu.example", "front")]

    assert statuses_by_route() == [200, 200, 200]
    put(platform, "shop", catalog("gpu"))
    assert statuses_by_route() == [404, 404, 502]
    assert status(platform, "shop") == 200
    # Rewriting the record without an exposure does not open the app.
    saved_record = put(platform, "gpu", record | {"limit": 500})
    assert (saved_record["exposure"], saved_record["internal"]) == ("auto", True)
    assert statuses_by_route() == [404, 404, 502]

    put(platform, "gpu", record | {"exposure": "public"})
    assert statuses_by_route() == [200, 200, 200]
    wait_until(lambda: bypasses(platform).keys() == {"gpu", "front"})
    assert 'catalog "shop"' in bypasses(platform)["gpu"]
    put(platform, "gpu", record | {"exposure": "internal"})
    assert statuses_by_route() == [404, 404, 502]
    wait_until(lambda: not bypasses(platform))


@pytest.mark.parametrize("removal_method", ["put", "delete", "change"])
def test_unregistered_app_stays_internal_before_and_after_deployment(
    platform: Platform, removal_method: str
) -> None:
    """An app is internal before its host starts and after its last deployment is removed."""
    app = f"early-{removal_method}"
    name = f"catalog-{removal_method}"
    put(platform, name, catalog(app))
    platform.cluster.host(serve, app)
    wait_until(lambda: status(platform, name) == 200)
    assert status(platform, app) == 404
    if removal_method == "put":
        put(platform, name, catalog())
    elif removal_method == "delete":
        platform.call_ok("DELETE", f"apps/{name}?wait=60")
    else:
        platform.call_ok("POST", "changes?wait=60", {"apps": {name: catalog()}})
    assert status(platform, app) == 404
    assert platform.call_ok("GET", f"apps/{app}")["exposure"] == "internal"


def test_deleting_app_with_its_catalog_does_not_expose_its_hosts(platform: Platform) -> None:
    """The running host does not register the app again as a public one."""
    platform.cluster.host(serve, "doomed")
    platform.call_ok("POST", "changes?wait=60", {"apps": {"doomed": {}, "last": catalog("doomed")}})
    platform.call_ok("POST", "changes?wait=60", {"delete": ["apps/doomed", "apps/last"]})
    platform.cluster.host(serve, "doomed")
    assert status(platform, "doomed") == 404


def test_tenant_cannot_change_exposure_of_another_tenants_app(platform: Platform) -> None:
    """Referencing the app is rejected, and removing a granted deployment does not
    expose it.
    """
    platform.call_ok("PUT", "tenants/acme", {})
    for app in ("unregistered", "rival", "shared"):
        platform.cluster.host(serve, app)
    platform.call_ok("PUT", "apps/rival?wait=60&force=true", {"tenant": "beta"})
    for app in ("unregistered", "rival"):
        assert platform.call("PUT", "apps/acme", catalog(app), ACME).status == 404
        assert status(platform, app) == 200

    def drop_by_change() -> None:
        platform.call_ok("POST", "changes?wait=60", {"apps": {"acme": catalog()}}, ACME)

    for drop in (lambda: put(platform, "acme", catalog(), ACME), drop_by_change):
        put(platform, "acme", catalog("shared", tenant="acme"))
        put(platform, "shared", {"exposure": "auto"})
        drop()
        assert status(platform, "shared") == 404


def test_catalog_forwards_only_inference_operations(platform: Platform) -> None:
    """Ollama's management API is unreachable, however its path is spelled."""
    host = platform.cluster.host(serve, "ollama")
    put(platform, "local", catalog("ollama"))
    assert status(platform, "local") == 200
    for method, path in (
        ("DELETE", "/api/delete"),
        ("POST", "/api/pull"),
        ("POST", "/api/create"),
        ("DELETE", "/v1/models/m"),
        ("DELETE", "/v1/responses/..%2F..%2Fapi%2Fdelete"),
        ("DELETE", "/v1/responses/../../api/delete"),
        ("POST", f"{CHAT}/../../../api/copy"),
    ):
        assert status(platform, "local", path, method) in (400, 404), path
    assert len([problem for problem in host.upstream.requests if problem.body]) == 1


def test_the_default_catalog_is_served_at_the_gateways_address(platform: Platform) -> None:
    """The gateway's address serves the default catalog only for model APIs.

    The catalog's access rules apply, and unknown hostnames do not serve it.
    """

    def listing(authority: str, path: str = "/v1/models") -> int:
        return platform.gateway.request(authority, path).status

    put(platform, "default", catalog())
    assert [listing(name) for name in ("127.0.0.1:80", "[::1]", "localhost")] == [200] * 3
    assert (listing("rebound.example"), listing("127.0.0.1", "/")) == (404, 404)
    put(platform, "default", catalog(callers=["keys"]))
    assert listing("127.0.0.1") == 401
    put(platform, "default", catalog(callers=["anyone"], exposure="internal"))
    assert listing("127.0.0.1") == 404


def test_a_catalog_cannot_skip_the_policy_of_a_deployment(platform: Platform) -> None:
    """The catalog needs the same policy."""
    platform.cluster.host(serve, "private-gpu")
    platform.call_ok(
        "PUT", "policies/local", {"plugins": [{"ip_filter": {"allow": ["127.0.0.0/8"]}}]}
    )
    put(platform, "private-gpu", {"policy": "local"})
    put(platform, "private-models", catalog("private-gpu", policy="local"))
    wait_until(lambda: status(platform, "private-models") == 200)
    refused = platform.call("PUT", "apps/private-models", catalog("private-gpu", policy=None))
    assert refused.outcome == (409, "unusable_catalog")
