"""A tenant never acts with the platform's privileges, in two real clusters."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.clusters.rules_clusters import RulesFederation, TlsServer
from tests.support.gateways.gateway import wait_until

LOOPBACK = "127.0.0.0/8"


@pytest.fixture(scope="module")
def two_clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RulesFederation]:
    with RulesFederation(
        tmp_path_factory.mktemp("privileges"), url_check_interval=0.1, url_ejection_time=0.1
    ) as clusters:
        yield clusters


@pytest.fixture
def server(two_clusters: RulesFederation, tmp_path: Path) -> Iterator[TlsServer]:
    instance = TlsServer(tmp_path, two_clusters.ca)
    yield instance
    instance.upstream.close()


def new_app(two_clusters: RulesFederation, tenant: str | None, **rules: Any) -> str:
    """Register an app with rules, and return its hostname."""
    app = two_clusters.app("c1")
    two_clusters.set_rules(app, {"routes": [], **rules}, tenant=tenant)
    return two_clusters.hostname(app)


def to_url(url: str, **upstream: str) -> dict[str, Any]:
    return {"routes": [{"name": "all", "to": "u"}], "upstreams": {"u": {"urls": [url], **upstream}}}


def behind_login(url: str) -> dict[str, Any]:
    plugins = [{"forward_auth": {"url": url}}, {"respond": {"status": 200}}]
    return {"routes": [{"name": "all", "plugins": plugins}]}


def status(two_clusters: RulesFederation, hostname: str, cluster: str = "c1") -> int:
    return two_clusters.gateways[cluster].request(hostname).status


@pytest.mark.parametrize("make_rules", [to_url, behind_login])
def test_private_addresses_need_a_grant(
    two_clusters: RulesFederation, server: TlsServer, make_rules: Any
) -> None:
    """Pooled connections opened for the platform or under an earlier grant cannot be reused."""
    tenant = make_rules.__name__.replace("_", "-")
    platform = new_app(two_clusters, None, **make_rules(server.url))
    hostname = new_app(two_clusters, tenant, **make_rules(server.url))
    assert status(two_clusters, platform) == 200
    assert status(two_clusters, hostname) >= 500
    assert len(server.upstream.requests) == 1

    two_clusters.grant(tenant, LOOPBACK)
    assert [status(two_clusters, hostname, cluster) for cluster in ("c1", "c2")] == [200, 200]
    two_clusters.grant(tenant, "10.0.0.0/8")
    assert all(status(two_clusters, hostname, cluster) >= 500 for cluster in ("c1", "c2"))
    assert len(server.upstream.requests) == 3
    assert status(two_clusters, platform) == 200


@pytest.mark.parametrize("host", ["127.0.0.1", "127.1", "2130706433", "[::ffff:127.0.0.1]"])
def test_spellings_of_loopback_for_a_login_service(
    two_clusters: RulesFederation, server: TlsServer, host: str
) -> None:
    hostname = new_app(
        two_clusters, "nobody", **behind_login(f"https://{host}:{server.upstream.port}")
    )
    assert status(two_clusters, hostname) == 503
    assert server.upstream.accepted == 0


def test_health_checks_need_a_grant(two_clusters: RulesFederation, server: TlsServer) -> None:
    new_app(two_clusters, "nobody", **to_url(server.url, check="/denied"))
    new_app(two_clusters, "acme", **to_url(server.url, check="/granted"))
    wait_until(lambda: len(server.upstream.requests) >= 6)
    requests = list(server.upstream.requests)
    assert {request.raw_target for request in requests} == {b"/granted"}
    assert b"smartgw-tenant" in dict(requests[0].headers)[b"Via"]


@pytest.mark.parametrize("make_rules", [to_url, behind_login])
def test_gateways_reject_requests_to_a_tenants_url(
    two_clusters: RulesFederation, make_rules: Any
) -> None:
    """Gateways reject requests sent to a tenant's URL upstream, even through a load balancer."""
    target = new_app(
        two_clusters, None, routes=[{"name": "all", "plugins": [{"respond": {"status": 200}}]}]
    )
    balancer = Upstream(serve)
    try:
        outcomes = {}
        for tenant in (None, "acme"):
            assert (
                status(two_clusters, new_app(two_clusters, tenant, **make_rules(balancer.address)))
                == 200
            )
            sent = balancer.requests[-1].headers
            via = ", ".join(value.decode() for name, value in sent if name.lower() == b"via")
            outcomes[tenant] = (
                two_clusters.gateways["c2"].request(target, "/", "GET", f"Via: {via}").status
            )
    finally:
        balancer.close()
    assert outcomes == {None: 200, "acme": 508}
