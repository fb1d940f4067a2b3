"""Which forwarding headers reach an app from untrusted clients and from trusted load balancers."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator

import pytest

from smartgw.base.settings.trusted_headers import FROM_PROXIES
from tests.support.faulty_networks import Wired

BALANCER, STRANGER = "127.0.0.2", "127.0.0.1"
SAID = {name.replace("*", "Any"): "believe-me" for name in FROM_PROXIES} | {
    "X-Forwarded-Port": "6666",
    "X-Forwarded-Prefix": "//evil.example",
    "X-Forwarded-Ssl": "on",
    "SCRIPT_NAME": "/private",
}
IDS = ("c1", "c2")


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Wired]:
    """Two clusters, with a load balancer in front of c1."""
    trusted = {"c1": {"proxy": {"trusted_proxies": [f"{BALANCER}/32"]}}}
    with Wired(tmp_path_factory.mktemp("trusted"), IDS, settings=trusted) as made:
        yield made


@pytest.fixture(scope="module", params=IDS)
def app(request: pytest.FixtureRequest, two: Wired) -> str:
    """An app with one host, owned either by the entry cluster c1 or by the other cluster."""
    app = two.app(request.param)
    two.host(request.param, app)
    return app


def told(two: Wired, app: str, by: str, fields: dict[str, str]) -> dict[str, str]:
    """Send a request to c1 from `source_address` and return the app's headers by lowercase name."""
    port = two.gateways["c1"].port
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60, source_address=(by, 0))
    try:
        connection.request("GET", "/", headers={"Host": two.hostname(app), **fields})
        answer = connection.getresponse()
        assert answer.status == 200
        return {name.lower(): value for name, value in json.loads(answer.read())["headers"]}
    finally:
        connection.close()


def test_nobody_speaks_in_the_proxys_name(two: Wired, app: str) -> None:
    """3.5, P04: headers that apps trust from a proxy are removed from untrusted requests, however
    they are spelled.
    """
    for fields in (SAID, {name.replace("-", "_").upper(): value for name, value in SAID.items()}):
        found = told(two, app, STRANGER, fields)
        asked = {name.lower().replace("_", "-") for name in fields}
        assert [name for name in found if name.replace("_", "-") in asked] == []


def test_a_trusted_balancer_speaks_for_itself(two: Wired, app: str) -> None:
    """3.5: a trusted proxy's headers are preserved, even when forwarded to the owner cluster."""
    found = told(two, app, BALANCER, SAID)
    assert {name: found.get(name.lower()) for name in SAID} == SAID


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
def test_an_app_hears_of_the_client_alone(two: Wired, app: str, fields: dict[str, str]) -> None:
    """3.5, P05: the app sees the client, scheme and host that the load balancer reports."""
    found = told(two, app, BALANCER, fields)
    assert found["x-forwarded-for"] == "203.0.113.7"
    assert found["x-forwarded-proto"] == "https"
    assert found["x-forwarded-host"] == "pub.test"
    assert found["forwarded"] == "for=203.0.113.7;host=pub.test;proto=https"
    strange = told(two, app, STRANGER, fields)
    assert (strange["x-forwarded-for"], strange["x-forwarded-proto"]) == (STRANGER, "http")
    assert strange["x-forwarded-host"] == two.hostname(app)
