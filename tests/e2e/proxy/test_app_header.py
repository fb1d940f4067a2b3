"""How a host learns which app a request is for."""

from collections.abc import Iterator

import pytest

from smartgw_hosts.write_guard import app_for_request
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, MakeHost
from tests.support.gateways.policy_gateway import PolicyGateway

APP, ALIAS, CUSTOM = "named-app", f"alias.{BASE_DOMAIN}", "shop.example"


@pytest.fixture(scope="module")
def policy_gateway(cluster: Cluster) -> Iterator[PolicyGateway]:
    """A gateway where the app has two extra hostnames besides its default hostname."""
    default_hostname = f"{APP}.{BASE_DOMAIN}"
    with PolicyGateway(
        cluster, {}, hostnames={ALIAS: default_hostname, CUSTOM: default_hostname}
    ) as gateway:
        cluster.gateways.append(gateway)
        yield gateway


@pytest.mark.parametrize("hostname", [ALIAS, CUSTOM])
def test_app_header_is_added_for_other_hostnames(
    policy_gateway: PolicyGateway, make_host: MakeHost, hostname: str
) -> None:
    """When the hostname label differs from the app id, X-Smartgw-App identifies the app."""
    host = make_host(app=[APP, "other-app"])
    assert policy_gateway.request(hostname, "/", "POST", "X-Smartgw-App: other-app").status == 200
    (request,) = host.upstream.requests
    assert request.header("x-smartgw-app") == APP
    assert app_for_request(request.headers, host.apps) == APP


def test_app_header_is_omitted_for_default_hostname(
    policy_gateway: PolicyGateway, make_host: MakeHost
) -> None:
    """When the label is the app id, no header is added and the client's is removed."""
    host = make_host(app=[APP, "other-app"])
    assert (
        policy_gateway.request(
            host.hostname.upper(), "/", "POST", "X-Smartgw-App: other-app"
        ).status
        == 200
    )
    (request,) = host.upstream.requests
    assert request.header_values("x-smartgw-app") == []
    assert app_for_request(request.headers, host.apps) == APP
