"""End-to-end tests of the control plane, with real gateways in one cluster and real NATS."""

import json
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.api import issuer as issuing
from tests.support.api.services import Service, reason
from tests.support.clusters.faulty_networks import respond_as
from tests.support.fuzzing import openapi as api_cases
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, wait_until
from tests.support.plugins.searches import Search
from tests.support.processes.process_logs import read_json_log
from tests.support.processes.servers import Nats

CLIENT = "127.0.0.1"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    yield cluster
    cluster.stop()
    nats.stop()


@pytest.fixture(scope="module")
def gateways(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> list[Gateway]:
    """Two gateways, the second of which serves traffic with two workers."""
    settings = issuing.settings(tmp_path_factory.mktemp("issuer"))
    return cluster.start(
        Gateway(cluster, settings),
        Gateway(cluster, {**settings, "processes": {"workers": 2}}),
    )


@pytest.fixture(params=["one process", "workers"])
def gateway(gateways: list[Gateway], request: pytest.FixtureRequest) -> Gateway:
    return gateways[1 if request.param == "workers" else 0]


def test_write_is_applied_promptly_on_all_gateways(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    """An app state written at any gateway is applied everywhere within 2 s."""
    host = cluster.host()
    for number in range(10):
        service = Service(gateways[number % 2])
        for state, status in (("suspended", 503), ("active", 200)):
            service.put(host.app, state=state)
            for gateway in gateways:
                wait_until(
                    lambda gateway=gateway, status=status: (  # type: ignore[misc]
                        gateway.request(host.hostname).status == status
                    ),
                    description=f"{state} at all gateways",
                )


def test_suspended_or_retired_app_rejects_requests(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    """New requests get 503 `app_suspended` or `app_retired`."""
    host = cluster.host()
    service = Service(gateways[0])
    service.put(host.app)
    for state in ("suspended", "retired"):
        service.put(host.app, state=state)
        wait_until(lambda: gateways[0].request(host.hostname).status == 503)
        assert reason(gateways[0].request(host.hostname)) == f"app_{state}"
    assert service.call("DELETE", f"/api/v3/apps/{host.app}").status == 204
    wait_until(lambda: gateways[0].request(host.hostname).status == 404)


def test_a_custom_domain_may_share_its_cookies(cluster: Cluster, gateways: list[Gateway]) -> None:
    """The cookie Domain attribute is stripped only when it covers a base domain."""
    domains = ["example.com", "shop.example.com", BASE_DOMAIN, BASE_DOMAIN.rpartition(".")[2]]
    headers = [f"Set-Cookie: c{number}=1; Domain={name}" for number, name in enumerate(domains)]
    host = cluster.host(respond_as("shop", "200 OK", *headers))
    service = Service(gateways[0])
    service.put(host.app, hostnames=["shop.example.com"])
    service.put("neighbor", hostnames=["other.example.com", "a.shop.example.com"])
    for gateway in gateways:
        wait_until(lambda gateway=gateway: gateway.request("shop.example.com").status == 200)  # type: ignore[misc]
        cookies = [
            value.decode()
            for value in gateway.request("shop.example.com").header_values("set-cookie")
        ]
        assert cookies == [
            "c0=1; Domain=example.com",
            "c1=1; Domain=shop.example.com",
            "c2=1",
            "c3=1",
        ]


def test_control_paths_on_app_hostname_go_to_the_app(cluster: Cluster, gateway: Gateway) -> None:
    """Every path on an app's hostname goes to the app, regardless of credentials."""
    host = cluster.host()
    service = Service(gateway)
    for path in ("/api/v3/apps", "/api/v3/explain?host=x", "/healthz", "/api/v3/openapi.json"):
        header = f"Authorization: Bearer {service.token}"
        answer = gateway.request(host.hostname, path, "GET", header)
        assert answer.status == 200
        assert path.encode() in host.upstream.requests[-1].head
    answer = gateway.request(host.hostname, "/api/v3/apps/x", "DELETE")
    assert answer.status == 200
    assert service.call("GET", "/api/v3/apps/x").status == 404


def test_both_listeners_answer_the_same_401(gateway: Gateway) -> None:
    """Both listeners return the same 401 body, and the public one has no internal headers."""
    distinct_responses = set()
    for kind, headers in issuing.forged_credentials().items():
        lines = [f"Authorization: {header}" for header in headers]
        answer = gateway.request(issuing.API, "/api/v3/apps", "GET", *lines)
        assert answer.status == 401, kind
        assert not answer.header_values("X-Smartgw-Caller")
        distinct_responses.add(answer.body)
    # The result is the same for an unused method, even when the request body is never read.
    answer = gateway.request(issuing.API, "/api/v3/apps", "PROPFIND", body=b"some")
    assert answer.status == 401
    distinct_responses.add(answer.body)
    assert Service(gateway).call("PROPFIND", "/api/v3/apps").status == 405
    assert gateway.request(issuing.API, "/api/v3/apps", "FOO").status == 400
    assert len(distinct_responses) == 1
    assert Service(gateway).call("GET", "/api/v3/apps").status == 200


def test_enrollment_grants_and_revokes_host_trust(
    cluster: Cluster, gateways: list[Gateway]
) -> None:
    """Enrolling a host makes it trusted, and removal stops routing within 2 s."""
    host = cluster.host(host_id="unenrolled", app=cluster.new_app(), wait=False)
    wait_until(lambda: gateways[0].state("unenrolled") == "provisional")
    service = Service(gateways[1])
    path = f"/api/v3/enrollments/{cluster.cluster_id}/unenrolled"
    body = {"key": host.identity.public_key.text, "apps": [host.app]}
    assert service.call("PUT", path, body).status == 201
    cluster.wait_healthy(host)
    assert gateways[0].request(host.hostname).status == 200
    assert service.call("DELETE", path).status == 204
    for gateway in gateways:
        wait_until(lambda gateway=gateway: gateway.request(host.hostname).status != 200)  # type: ignore[misc]
    host.stop()


def test_concurrent_changes_are_applied_in_full_or_refused(gateways: list[Gateway]) -> None:
    """Conflicting changes at two gateways apply atomically or fail with 409 or 412."""
    services = [Service(gateway) for gateway in gateways]

    def change(number: int) -> int:
        labels = {"a": str(number), "b": str(number)}
        service = services[number % 2]
        answer = service.call("PUT", "/api/v3/apps/contended", {"labels": labels})
        return answer.status

    with ThreadPoolExecutor(20) as pool:
        statuses = set(pool.map(change, range(100)))
    assert statuses <= {200, 201, 409, 412}

    def read(service: Service) -> dict[str, str]:
        labels: dict[str, str] = json.loads(service.call("GET", "/api/v3/apps/contended").body)[
            "labels"
        ]
        return labels

    wait_until(lambda: read(services[0]) == read(services[1]))
    assert len(set(read(services[0]).values())) == 1
    digests = {
        json.loads(gateway.internal("/readyz")[1])["state"]["digest"] for gateway in gateways
    }
    assert len(digests) == 1


def audit(gateway: Gateway) -> list[dict[str, Any]]:
    """Return the entries in the gateway's audit log."""
    log = gateway.config.read_text().split('audit = "')[1].partition('"')[0]
    return read_json_log(Path(log))


def test_lagging_gateway_loses_no_change(gateways: list[Gateway]) -> None:
    """A write at one gateway is immediately taken into account by the other.

    Writing the previous value back counts as a change, and the new ETag is recognized.
    """
    first, second = map(Service, gateways)
    first.put("swinging", limit=1)
    for number in range(30):
        first.put("swinging", limit=2)
        etag = second.put("swinging", limit=1)["etag"]
        first, second = second, first
        path, match = "/api/v3/apps/swinging", f'If-Match: "{etag}"'
        answer = second.call("PUT", path, {"limit": 1, "labels": {"n": str(number)}}, match)
        assert answer.status == 200, answer.body
    stored = json.loads(first.call("PUT", "/api/v3/apps/swinging", {"limit": 1}).body)
    assert (stored["limit"], stored["labels"]) == (1, {})
    assert second.call("DELETE", "/api/v3/apps/swinging").status == 204
    assert first.call("DELETE", "/api/v3/apps/swinging").status == 404


def test_audit_log_records_each_change(gateways: list[Gateway]) -> None:
    """Each change produces one audit entry, regardless of which gateway received it."""
    Service(gateways[0]).put("audited", limit=7)
    lines = audit(gateways[0])
    (entry,) = (line for line in lines if line.get("app_id") == "audited")
    assert (entry["action"], entry["subject"], entry["after"]["limit"]) == (
        "app.create",
        "tests",
        7,
    )


def test_a_drain_is_in_the_audit_log(cluster: Cluster, gateways: list[Gateway]) -> None:
    """Draining and undraining a host are audited like other changes."""
    host = cluster.host()
    service = Service(gateways[0])
    for undo in (False, True):
        assert (
            service.call("POST", "/api/v3/drain", {"host": host.host_id, "undo": undo}).status
            == 200
        )
    enrolled, *lines = (line for line in audit(gateways[0]) if line.get("host_id") == host.host_id)
    assert enrolled["action"] == "enrollment.create"
    assert [line["action"] for line in lines] == ["drain", "drain.undo"]
    assert [line["before"]["state"] for line in lines] == ["healthy", "drained"]


def test_a_drain_that_changes_nothing_is_not_audited(gateways: list[Gateway]) -> None:
    """`gateways leave` repeats the request twice a second for as long as the drain takes."""
    before = len(audit(gateways[0]))
    assert Service(gateways[0]).call("POST", "/api/v3/drain", {"undo": True}).status == 200
    assert "drain.undo" not in [line["action"] for line in audit(gateways[0])[before:]]


def test_reload_removes_control_api_from_public_listener(cluster: Cluster, tmp_path: Path) -> None:
    """The control API can be disabled on the public listener without a restart."""
    settings = issuing.settings(tmp_path)
    gateway = cluster.gateway(settings)
    service = Service(gateway)
    assert service.call("GET", "/api/v3/apps").status == 200
    for enabled, status in ((False, 404), (True, 200)):
        gateway.change_settings({"auth": {"control_on_hostnames": enabled}})
        wait_until(lambda status=status: service.call("GET", "/api/v3/apps").status == status)  # type: ignore[misc]
        assert gateway.request(issuing.API, "/healthz").status == 200
        assert gateway.internal("/api/v3/apps")[0] == 200
    gateway.stop()


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.search
def test_generated_requests_cause_no_errors(gateways: list[Gateway], search: Search) -> None:
    """A short Schemathesis run finds no server errors or undocumented statuses."""
    cases, failures = api_cases.run(gateways[0], 150, seed=search.seed, all_phases=search.is_long)
    assert failures == 0
    assert cases >= 150


# ---- explain ----


def test_explain_predicts_the_actual_response(
    cluster: Cluster, gateway: Gateway, gateways: list[Gateway]
) -> None:
    """`explain` matches the actual response for every possible outcome."""
    service = Service(gateway)
    host = cluster.host()
    apps = {name: cluster.new_app(name) for name in ("off", "gone", "empty", "own", "few")}
    cors_host = cluster.host(app=apps["own"])
    limited_host = cluster.host(app=apps["few"])
    origin = "https://www.example.com"
    service.put(host.app, hostnames=[f"{host.app}.example.com"], origins=[origin])
    service.put(apps["off"], state="suspended")
    service.put(apps["gone"], state="retired")
    service.put(apps["empty"])
    service.put(apps["own"], cors_passthrough=True)
    service.put(apps["few"], limit=3)
    wait_until(lambda: service.explain(f"{host.app}.example.com")["status"] is None)
    wait_until(lambda: (service.explain(limited_host.hostname)["policy"] or {}).get("limit") == 3)
    custom_hostname = f"{host.app}.example.com"
    scenarios = [
        (host.hostname, {}),
        (host.hostname.upper() + ".:8080", {}),
        (custom_hostname, {"method": "POST"}),
        (host.hostname, {"path": "/.well-known/smartgw/challenge"}),
        (host.hostname, {"method": "TRACE"}),
        (host.hostname, {"origin": origin}),
        (host.hostname, {"origin": "https://evil.example"}),
        (host.hostname, {"method": "OPTIONS", "origin": origin}),
        (host.hostname, {"method": "OPTIONS", "origin": "https://evil.example"}),
        (cors_host.hostname, {"method": "OPTIONS", "origin": origin}),
        (f"{apps['off']}.{BASE_DOMAIN}", {}),
        (f"{apps['gone']}.{BASE_DOMAIN}", {"method": "POST"}),
        (f"{apps['empty']}.{BASE_DOMAIN}", {}),
        (f"nobody.{BASE_DOMAIN}", {}),
        ("nowhere.example.org", {}),
        ("a b", {}),
        ("a..b", {}),
        (f"a.b.{BASE_DOMAIN}", {}),
        (issuing.API, {"path": "/healthz"}),
    ]
    if gateway is not gateways[1]:
        # Without Redis each worker counts separately, so the result depends on the worker.
        scenarios += [(limited_host.hostname, {})] * 5
    outcomes = {("refused", "rate_limited")} if gateway is gateways[1] else set()
    for hostname, request_options in scenarios:
        explanation = service.explain(hostname, client=CLIENT, **request_options)
        headers = []
        if "origin" in request_options:
            headers.append(f"Origin: {request_options['origin']}")
            if request_options.get("method") == "OPTIONS":
                headers.append("Access-Control-Request-Method: GET")
        response = gateway.request(
            hostname,
            request_options.get("path", "/"),
            request_options.get("method", "GET"),
            *headers,
        )
        cookies = (explanation["status"] or 200, explanation["reason"])
        assert cookies == (response.status, reason(response)), (
            hostname,
            request_options,
            explanation,
        )
        if explanation["cors"] is not None:
            allowed = response.header_values("Access-Control-Allow-Origin") == [origin.encode()]
            assert explanation["cors"]["allowed"] == allowed, (hostname, request_options)
        if explanation["outcome"] == "served":
            assert explanation["attempts"][0]["cluster"] == cluster.cluster_id
            assert explanation["attempts"][0]["hosts"]
        if explanation["reason"] == "rate_limited":
            seconds = re.compile("[0-9]+ s$")
            detail = json.loads(response.body)["error"]["detail"]
            assert seconds.sub("", explanation["detail"]) == seconds.sub("", detail)
            assert f"limit: 3 of 3 requests used: {explanation['detail']}" in [
                f"{step['step']}: {step['result']}" for step in explanation["steps"]
            ]
        # A healthy host is not listed as skipped.
        assert not explanation["unrouted"], (hostname, request_options)
        outcomes.add((explanation["outcome"], explanation["reason"]))
    assert outcomes == {
        *(("served", None), ("preflight", None), ("api", None), ("refused", "reserved_path")),
        *(("refused", "method_not_allowed"), ("refused", "app_suspended")),
        *(("refused", "app_retired"), ("refused", "no_upstream"), ("refused", "unknown_host")),
        *(("refused", "bad_request"), ("refused", "bad_hostname"), ("refused", "rate_limited")),
    }


def test_explain_has_no_side_effects(cluster: Cluster, gateway: Gateway) -> None:
    """`explain` sends nothing to the host and changes no rate limit or counter."""
    host = cluster.host()
    service = Service(gateway)
    distinct_responses = len(host.upstream.requests)
    before = service.explain(host.hostname, client=CLIENT)
    for _ in range(20):
        service.explain(host.hostname, client=CLIENT)
    after = service.explain(host.hostname, client=CLIENT)
    assert len(host.upstream.requests) == distinct_responses
    assert after["limit"]["used"] == before["limit"]["used"]
    assert after["attempts"][0]["hosts"][0]["outstanding"] == 0


def test_explain_lists_excluded_hosts_with_reasons(cluster: Cluster, gateway: Gateway) -> None:
    """A host that announces the app but gets no traffic is listed with the reason."""
    host = cluster.host(host_id="nobody-knows", app=cluster.new_app(), wait=False)
    service = Service(gateway)
    service.put(host.app)
    wait_until(lambda: gateway.state("nobody-knows") == "provisional")
    time.sleep(0.1)
    found = service.explain(host.hostname)
    assert (found["status"], found["registered"]) == (503, True)
    assert found["unrouted"] == [
        {
            "host_id": "nobody-knows",
            "state": "provisional",
            "condition": "provisional",
            "reason": "not_enrolled",
        }
    ]
    host.stop()
