"""Which clients get which error page."""

import json
from collections.abc import Iterator

import pytest

from smartgw_hosts.protocol.refusals import error_body
from smartgw_hosts.sidecar.replies import APP_ERRORS, error_headers, local_reply
from tests.support.apps.upstreams import respond_raw
from tests.support.gateways.plugin_gateway import PluginGateway
from tests.support.gateways.rollout_gateways import call

BROWSER = "Accept: text/html,*/*;q=0.8"
ROUTES = [{"name": "only", "match": [{"path": "/only"}]}]


@pytest.fixture(scope="module")
def plugged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    with PluginGateway(tmp_path_factory.mktemp("pages")) as running:
        plugins = [{"error": {"404": "<p>Platform {request_id} ${request_id}"}}]
        assert "error" not in call(running.gateway, "PUT", "plugins?wait=20", {"plugins": plugins})
        yield running


@pytest.mark.parametrize("request_id", ["mine-1", '"><script>'])
def test_platform_page_covers_unknown_hostnames(plugged: PluginGateway, request_id: str) -> None:
    page = plugged.gateway.request("no.test", "/", "GET", BROWSER, f"X-Request-Id: {request_id}")
    assert page.status == 404
    assert page.body.decode() == f"<p>Platform {page.header('x-request-id')} ${{request_id}}"
    assert b"<script" not in page.body
    for accept in ("*/*", "application/json"):
        error = plugged.gateway.request("no.test", "/", "GET", f"Accept: {accept}")
        assert plugged.reason(error.body) == "unknown_host"


def test_an_app_has_its_own_page_for_each_format(plugged: PluginGateway) -> None:
    pages = [{"error": {"404": "<p>App"}}, {"error": {"404": '{"id": "{request_id}"}'}}]
    host = plugged.app({"routes": ROUTES, "plugins": pages})
    assert plugged.gateway.request(host.hostname, "/", "GET", BROWSER).body == b"<p>App"
    error = plugged.gateway.request(host.hostname)
    assert json.loads(error.body) == {"id": error.header("x-request-id")}


def test_a_template_may_have_css_and_a_byte_order_mark(plugged: PluginGateway) -> None:
    template = "\ufeff<!doctype html><style>@media print{p{margin:0}}</style>"
    host = plugged.app({"routes": ROUTES, "plugins": [{"error": {"404": template}}]})
    page = plugged.gateway.request(host.hostname, "/", "GET", BROWSER)
    assert page.body.decode() == template
    assert page.header("content-type") == "text/html; charset=utf-8"


def test_model_errors_keep_their_format(plugged: PluginGateway) -> None:
    host = plugged.app([{"error": {"404": "{}"}}])
    plugged.put(host.app, "", {"protocol": "llm", "callers": ["anyone"]})
    for accept in (BROWSER, "Accept: application/json"):
        error = plugged.gateway.request(host.hostname, "/v1/nothing", "GET", accept)
        assert json.loads(error.body)["error"]["code"] == "unknown_operation"


@pytest.mark.parametrize("error", APP_ERRORS)
def test_visitors_do_not_see_the_errors_of_a_sidecar(plugged: PluginGateway, error: str) -> None:
    reply = local_reply(502, error_body(502, error, "internal"), *error_headers(error, sent=True))
    host = plugged.app([], respond_raw(reply))
    page = plugged.gateway.request(host.hostname, "/", "POST", BROWSER)
    assert b"<h1>This site is not working right now.</h1>" in page.body
    assert page.header("x-request-id").encode() in page.body
    assert b"internal" not in page.body
