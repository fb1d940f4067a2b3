"""Which forwarding headers reach an app from untrusted clients and from trusted load balancers."""

import http.client
import json
from collections.abc import Iterator

import pytest

from smartgw.settings.trusted_headers import FROM_PROXIES
from tests.support.clusters.faulty_networks import FaultyFederation

BALANCER_ADDRESS, UNTRUSTED_ADDRESS = "127.0.0.2", "127.0.0.1"
PROXY_HEADERS = {name.replace("*", "Any"): "believe-me" for name in FROM_PROXIES} | {
    "X-Forwarded-Port": "6666",
    "X-Forwarded-Prefix": "//evil.example",
    "X-Forwarded-Ssl": "on",
    "SCRIPT_NAME": "/private",
}
CLUSTER_IDS = ("c1", "c2")


@pytest.fixture(scope="module")
def two_clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyFederation]:
    """Two clusters, with a load balancer in front of c1."""
    trusted = {"c1": {"proxy": {"trusted_proxies": [f"{BALANCER_ADDRESS}/32"]}}}
    with FaultyFederation(
        tmp_path_factory.mktemp("trusted"), CLUSTER_IDS, settings=trusted
    ) as wired:
        yield wired


@pytest.fixture(scope="module", params=CLUSTER_IDS)
def app(request: pytest.FixtureRequest, two_clusters: FaultyFederation) -> str:
    """An app with one host, owned either by the entry cluster c1 or by the other cluster."""
    app = two_clusters.app(request.param)
    two_clusters.host(request.param, app)
    return app


def headers_at_app(
    two_clusters: FaultyFederation, app: str, source_address: str, fields: dict[str, str]
) -> dict[str, str]:
    """Send a request to c1 from `source_address` and return the app's headers by lowercase name."""
    port = two_clusters.gateways["c1"].port
    connection = http.client.HTTPConnection(
        "127.0.0.1", port, timeout=60, source_address=(source_address, 0)
    )
    try:
        connection.request("GET", "/", headers={"Host": two_clusters.hostname(app), **fields})
        answer = connection.getresponse()
        assert answer.status == 200
        return {name.lower(): value for name, value in json.loads(answer.read())["headers"]}
    finally:
        connection.close()


def test_untrusted_client_cannot_send_proxy_headers(
    two_clusters: FaultyFederation, app: str
) -> None:
    """Headers that apps trust from a proxy are removed from untrusted requests, however
    they are spelled.
    """
    for fields in (
        PROXY_HEADERS,
        {name.replace("-", "_").upper(): value for name, value in PROXY_HEADERS.items()},
    ):
        received = headers_at_app(two_clusters, app, UNTRUSTED_ADDRESS, fields)
        sent_names = {name.lower().replace("_", "-") for name in fields}
        assert [name for name in received if name.replace("_", "-") in sent_names] == []


def test_trusted_balancer_headers_are_preserved(two_clusters: FaultyFederation, app: str) -> None:
    """A trusted proxy's headers are preserved, even when forwarded to the owner cluster."""
    received = headers_at_app(two_clusters, app, BALANCER_ADDRESS, PROXY_HEADERS)
    assert {name: received.get(name.lower()) for name in PROXY_HEADERS} == PROXY_HEADERS


@pytest.mark.parametrize(
    "fields",
    [
        {"Forwarded": "for=203.0.113.7;proto=https;host=pub.test"},
        {
            "X-Forwarded-For": "203.0.113.7",
            "X-Forwarded-Proto": "https",
            "X-Forwarded-Host": "pub.test",
        },
    ],
    ids=["Forwarded", "X-Forwarded"],
)
def test_app_sees_original_client_behind_balancer(
    two_clusters: FaultyFederation, app: str, fields: dict[str, str]
) -> None:
    """The app sees the client, scheme and host that the load balancer reports."""
    received = headers_at_app(two_clusters, app, BALANCER_ADDRESS, fields)
    assert received["x-forwarded-for"] == "203.0.113.7"
    assert received["x-forwarded-proto"] == "https"
    assert received["x-forwarded-host"] == "pub.test"
    assert received["forwarded"] == "for=203.0.113.7;host=pub.test;proto=https"
    untrusted_headers = headers_at_app(two_clusters, app, UNTRUSTED_ADDRESS, fields)
    assert (untrusted_headers["x-forwarded-for"], untrusted_headers["x-forwarded-proto"]) == (
        UNTRUSTED_ADDRESS,
        "http",
    )
    assert untrusted_headers["x-forwarded-host"] == two_clusters.hostname(app)
