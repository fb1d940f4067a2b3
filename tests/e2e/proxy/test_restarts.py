"""Requests that nothing else can serve wait for a host that is restarting."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.rollout_gateways import call
from tests.support.hosts.container_agent import container, scripted_agent
from tests.support.hosts.tunnel_hosts import StartAnyHost, revoke, tunneled_host

WAITS = "smartgw_restart_waits_total"


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    """A request that waits by mistake outlasts its client's timeout."""
    settings = {"upstream": {"restart_timeout": 300}, "timeouts": {"response_headers": 300}}
    with Federation(tmp_path_factory.mktemp("restarts"), ("c1", "c2"), settings=settings) as both:
        yield both


@contextmanager
def waiting_request(
    clusters: Federation,
    app: str,
    *,
    entry: str = "c1",
    path: str = "/",
    body: bytes = b"order",
    status: int = 200,
) -> Iterator[None]:
    """Run the block while a request waits in c1, and then check the request's status."""
    before = clusters.metric("c1", WAITS)
    request = clusters.gateways[entry].request
    method = "POST" if body else "GET"
    with ThreadPoolExecutor(1) as executor:
        response = executor.submit(
            request,
            clusters.hostname(app),
            path,
            method,
            "Content-Type: application/json",
            body=body,
        )
        wait_until(lambda: response.done() or clusters.metric("c1", WAITS) > before)
        assert not response.done(), response.result().body
        yield
        assert response.result().status == status, response.result().body


def stopped_app(clusters: Federation) -> str:
    app = clusters.app("c1")
    clusters.remove_host(clusters.host("c1", app))
    return app


@pytest.mark.parametrize("entry", ["c1", "c2"])
@pytest.mark.parametrize("size", [0, 10, 100_000])
def test_a_direct_host_is_replaced(clusters: Federation, entry: str, size: int) -> None:
    app = stopped_app(clusters)
    with waiting_request(clusters, app, entry=entry, body=b"x" * size):
        host = clusters.host("c1", app)
    assert [request.body for request in host.upstream.requests] == [b"x" * size]


@pytest.mark.parametrize("entry", ["c1", "c2"])
def test_explain_says_that_a_request_waits(clusters: Federation, entry: str) -> None:
    def verdict(app: str) -> tuple[str, int]:
        query = f"explain?host={clusters.hostname(app)}&method=POST"
        found = call(clusters.gateways[entry], "GET", query)["verdict"]
        return found["state"], found["status"]

    app = stopped_app(clusters)
    with waiting_request(clusters, app, entry=entry):
        assert verdict(app) == ("depends", 503)
        clusters.host("c1", app)
    assert verdict(clusters.app("c1")) == ("fails", 503)


@pytest.mark.parametrize("entry", ["c1", "c2"])
def test_a_tunneled_host_restarts(clusters: Federation, entry: str) -> None:
    cluster, gateway = clusters.clusters["c1"], clusters.gateways["c1"]
    with tunneled_host(cluster, gateway, app=clusters.app("c1")) as old:
        pass
    with ExitStack() as stack, waiting_request(clusters, old.app, entry=entry):
        new = stack.enter_context(tunneled_host(cluster, gateway, app=old.app, host_id=old.host_id))
    assert len(new.upstream.requests) == 1


def test_a_container_is_replaced(clusters: Federation) -> None:
    gateway = clusters.gateways["c1"]
    app = clusters.app("c1")
    agent_id = gateway.cluster.new_host_id()
    with closing(Upstream(serve)) as server, scripted_agent(agent_id, gateway) as agent:
        agent.serve(container("old", app, server))
        agent.publish()
        wait_until(lambda: gateway.reason(agent.host_id("old")) == "left")
        gateway.wait_for_routing_table()
        with waiting_request(clusters, app):
            agent.publish(container("new", app, server))


@pytest.mark.parametrize("entry", ["c1", "c2"])
def test_failover_comes_first(clusters: Federation, entry: str) -> None:
    app = stopped_app(clusters)
    clusters.host("c2", app)
    response = clusters.gateways[entry].request(clusters.hostname(app))
    assert (response.status, response.header("x-failover-cluster")) == (200, "c2")


@pytest.mark.parametrize("entry", ["c1", "c2"])
def test_a_model_call_waits_only_without_a_fallback(clusters: Federation, entry: str) -> None:
    primary = stopped_app(clusters)
    spare = clusters.host("c1", clusters.app("c1"))
    deployments = [{"id": "a", "app": primary}, {"id": "b", "app": spare.app, "priority": 1}]
    catalog = clusters.app("c1", catalog={"models": {"m": deployments}})
    path = "/v1/chat/completions"
    body = json.dumps({"model": "m", "messages": [{"role": "user", "content": "hi"}]}).encode()
    response = clusters.gateways[entry].request(
        clusters.hostname(catalog), path, "POST", "Content-Type: application/json", body=body
    )
    assert response.status == 200, response.body
    spare.cluster.unenroll(spare.host_id)
    wait_until(lambda: clusters.gateways["c1"].state(spare.host_id) != "healthy")
    clusters.gateways["c1"].wait_for_routing_table()
    with waiting_request(clusters, catalog, entry=entry, path=path, body=body):
        clusters.host("c1", primary)


def test_revoking_the_host_ends_the_wait(
    clusters: Federation, start_any_host: StartAnyHost
) -> None:
    gateway = clusters.gateways["c1"]
    host = start_any_host(gateway, app=clusters.app("c1"))
    host.stop()
    wait_until(lambda: gateway.reason(host.host_id) == "left")
    gateway.wait_for_routing_table()
    with waiting_request(clusters, host.app, status=503):
        revoke(gateway, host)


def test_the_wait_ends_when_the_client_leaves(clusters: Federation) -> None:
    gateway = clusters.gateways["c1"]
    app = stopped_app(clusters)
    before = clusters.metric("c1", WAITS)
    with gateway.downstream() as client:
        client.send(f"DELETE / HTTP/1.1\r\nHost: {clusters.hostname(app)}\r\n\r\n".encode())
        wait_until(lambda: clusters.metric("c1", WAITS) > before)
    wait_until(lambda: clusters.metric("c1", "smartgw_requests_in_flight") == 0)
    with waiting_request(clusters, app):
        host = clusters.host("c1", app)
    assert [request.body for request in host.upstream.requests] == [b"order"]


def test_the_deadline_ends_the_wait(clusters: Federation) -> None:
    gateway = clusters.gateways["c1"]
    hostname = clusters.hostname(stopped_app(clusters))
    with gateway.changed_settings({"timeouts": {"response_headers": 0.5}}):
        response = gateway.request(hostname, "/", "POST", body=b"order")
    assert response.header("x-smartgw-request-sent") == "none"


@pytest.mark.parametrize("entry", ["c1", "c2"])
def test_a_waiting_request_never_reaches_the_next_tenant(clusters: Federation, entry: str) -> None:
    cluster = clusters.clusters["c1"]
    assert clusters.gateways["c1"].internal("/api/v3/tenants/next", "PUT", {})[0] < 300
    app = stopped_app(clusters)
    with waiting_request(clusters, app, entry=entry, status=503):
        cluster.register(app, tenant="next")
        host = clusters.host("c1", app)
    assert not host.upstream.requests
