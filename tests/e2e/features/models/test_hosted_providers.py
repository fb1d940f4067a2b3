"""Deployments that are a URL with a stored secret, over real TLS."""

import gzip
import json
import ssl
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw_certs.local import new_local_ca
from tests.support.api.issuer import token
from tests.support.apps.upstreams import Connection, Upstream
from tests.support.clients.raw_http import RawResponse
from tests.support.gateways.budget_gateway import CHAT, remaining_budget
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform

KEY = "sk-provider-key"
CALL = b'{"model": "m", "cache_salt": "mine"}'
ACME = token(tenants=["acme"], exp=1 << 34)
TO_URL = {
    "routes": [{"name": "all", "to": "p"}],
    "upstreams": {"p": {"urls": ["https://ai.example"]}},
}


def serve_provider(folder: Path) -> Upstream:
    """Start a provider whose CA is `root.pem`. The base path `/401` fails with that status."""
    ca = new_local_ca("provider", "localhost", time.time())
    (folder / "root.pem").write_bytes(ca.root)
    (folder / "site.pem").write_bytes(b"".join(ca.sign(["localhost"], time.time())))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "site.pem")
    usage = {"prompt_tokens": 7, "completion_tokens": 0}
    body = json.dumps({"id": "resp_1", "usage": usage}).encode()

    def serve(connection: Connection) -> None:
        with context.wrap_socket(connection.socket, server_side=True) as connection.socket:
            while True:
                request = connection.request()
                if request.raw_target.startswith(b"/gzip"):
                    _, _, coding, status, *_ = request.raw_target.decode().split("/")
                    quote = gzip.compress(request.head)
                    connection.reply(quote, f"{status} No", f"Content-Encoding: {coding}")
                elif (status := request.raw_target[1:4].decode()).isdigit():
                    # The key is repeated so that it also straddles the gateway's reads.
                    quote = request.head + KEY.encode() * (50_000 if status == "200" else 1)
                    connection.reply(quote, f"{status} No", f"Location: https://ai.example/{KEY}")
                else:
                    headers = "Content-Type: application/json", "OpenAI-Organization: ours"
                    connection.reply(body, "200 OK", *headers)

    return Upstream(serve)


class Site:
    """A gateway, and a provider whose key is the default tenant's secret `key`."""

    def __init__(self, platform: Platform, provider: Upstream) -> None:
        self.platform = platform
        self.requests = provider.requests
        self.url = f"https://localhost:{provider.port}"
        self._numbers = count()
        self.put("secrets/key", {"value": KEY})

    def put(self, path: str, body: object) -> None:
        self.platform.call_ok("PUT", f"{path}{'&' if '?' in path else '?'}wait=60", body)

    def outcome(self, path: str, body: object, bearer: str = "") -> tuple[int, str]:
        return self.platform.call("PUT", path, body, bearer).outcome

    def hosted(self, path: str = "", **fields: str) -> dict[str, Any]:
        return {"url": self.url + path, "secret": "key", **fields}

    def create(self, *deployments: dict[str, Any], **fields: Any) -> str:
        app = f"catalog-{next(self._numbers)}"
        self.put(f"apps/{app}?force=true", catalog(*deployments, **fields))
        return app

    def call(self, app: str, *headers: str, path: str = CHAT) -> RawResponse:
        self.requests.clear()
        hostname = f"{app}.{BASE_DOMAIN}"
        return self.platform.gateway.request(hostname, path, "POST", *headers, body=CALL)


def catalog(*deployments: dict[str, Any], **fields: Any) -> dict[str, Any]:
    entries = [{"id": f"d{n}", "priority": n, **entry} for n, entry in enumerate(deployments)]
    return {"catalog": {"models": {"m": entries}}, "callers": ["anyone"], **fields}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("provider")
    with (
        closing(serve_provider(folder)) as provider,
        run_platform(upstream={"tls_ca": (folder / "root.pem").read_text()}) as platform,
    ):
        yield Site(platform, provider)


@pytest.mark.parametrize(
    ("options", "path", "header", "value"),
    [
        ("", CHAT, "authorization", f"Bearer {KEY}"),
        ("/api/v1:5", f"/api{CHAT}", "authorization", f"Bearer {KEY}"),
        ("/api,header=x-api-key", f"/api{CHAT}", "x-api-key", KEY),
    ],
)
def test_one_command_adds_a_fallback(
    site: Site, monkeypatch: pytest.MonkeyPatch, options: str, path: str, header: str, value: str
) -> None:
    """The provider gets its own key, and nothing that identifies the caller."""
    app = site.create({"app": "gpu"})
    monkeypatch.setenv("SMARTGW_ENDPOINT", site.platform.url)
    monkeypatch.setenv("SMARTGW_TOKEN", token())
    spare = f"spare={site.url}{options},secret=key,priority=1,model=big"
    command = ["models", "set", app, "m", "gpu=gpu", spare]
    assert main(command) == 1, "the catalog is public"
    assert main([*command, "--force"]) == 0
    private = [f"{name}: mine" for name in ("Authorization", "X-Api-Key", "Cookie", "X-Token")]
    wait_until(lambda: site.call(app).status == 200)
    answer = site.call(app, *private, "OpenAI-Project: mine", "Anthropic-Version: 1")
    (request,) = site.requests
    assert (request.raw_target.decode(), request.header(header)) == (path, value)
    assert request.header("anthropic-version") == "1"
    assert json.loads(request.body) == {"model": "big"}
    for text in (b"mine", b"127.0.0.1", b"smartgw", app.encode()):
        assert text not in request.head.lower()
    assert not answer.header_values("openai-organization")


@pytest.mark.parametrize("status", [307, 401, 403])
def test_a_refusal_falls_back_and_is_never_relayed(site: Site, status: int) -> None:
    app = site.create(site.hosted(f"/{status}"), budget={"day": 100_000})
    first, second = site.call(app), site.call(app)
    assert first.status == 502
    assert b"check its URL and secret" in first.body
    assert remaining_budget(first, "caller-day") == remaining_budget(second, "caller-day")
    reads = [site.platform.call_ok("GET", path) for path in ("apps", "secrets", "changes")]
    assert KEY not in f"{first.body!r} {reads} {site.platform.gateway.log()}"

    app = site.create(site.hosted(f"/{status}"), {"url": site.url})
    assert (site.call(app).status, len(site.requests)) == (200, 2)
    assert KEY.encode() not in site.requests[1].head


@pytest.mark.parametrize("status", [200, 400, 429, 500])
def test_other_responses_are_relayed_without_the_key(site: Site, status: int) -> None:
    answer = site.call(site.create(site.hosted(f"/{status}")))
    assert answer.status == status
    assert b"Authorization: Bearer ***" in answer.body
    assert answer.body.count(KEY.encode()) == 0
    assert KEY not in answer.header("location")


def test_compression_cannot_hide_the_key_from_the_gateway(site: Site) -> None:
    site.call(site.create(site.hosted()), "Accept-Encoding: gzip", path="/v1/tokenize")
    assert site.requests[0].header_values("accept-encoding") == [b"identity"]


@pytest.mark.parametrize("status", [400, 404, 429, 500])
def test_an_error_that_is_compressed_anyway_is_masked(site: Site, status: int) -> None:
    answer = site.call(site.create(site.hosted(f"/gzip/gzip/{status}")))
    assert (answer.status, answer.header("content-encoding")) == (status, "")
    assert b"Authorization: Bearer ***" in answer.body


@pytest.mark.parametrize("coding", ["br", "unknown", "gzip,gzip"])
def test_an_error_that_cannot_be_decompressed_is_not_relayed(site: Site, coding: str) -> None:
    answer = site.call(site.create(site.hosted(f"/gzip/{coding}/400")))
    assert answer.status == 502
    assert b"400 response cannot be decompressed" in answer.body


def test_a_redirect_does_not_move_other_callers(site: Site) -> None:
    app = site.create(site.hosted("/307"), {"url": site.url}, callers=["anyone", "keys"])
    key = site.platform.call_ok("POST", "keys?wait=60", {"apps": [app]})["key"]
    for headers in ([f"Authorization: Bearer {key}"], []):
        assert (site.call(app, *headers).status, len(site.requests)) == (200, 2)


@pytest.mark.parametrize("status", [401, 429])
def test_one_rejected_caller_does_not_move_the_others(site: Site, status: int) -> None:
    """The cooldown applies to everyone only after a second caller was rejected."""
    app = site.create(site.hosted(f"/{status}"), {"url": site.url}, callers=["keys"])
    keys = [site.platform.call_ok("POST", "keys?wait=60", {"apps": [app]})["key"] for _ in range(3)]
    for key, attempts in zip(keys, (2, 2, 1), strict=True):
        assert site.call(app, f"Authorization: Bearer {key}").status == 200
        assert len(site.requests) == attempts


def test_ollamas_paths_are_outside_the_version(site: Site) -> None:
    site.call(site.create(site.hosted("/base/v1")), path="/api/chat")
    assert site.requests[0].raw_target == b"/base/api/chat"


def test_status_shows_a_rejected_key(site: Site) -> None:
    app = site.create(site.hosted("/401"))
    site.call(app)
    wait_until(lambda: site.platform.call_ok("GET", f"apps/{app}")["status"]["state"] == "down")


def test_each_provider_has_its_own_health_and_calls(site: Site) -> None:
    app = site.create(site.hosted("/401/health"), site.hosted("/health"))
    site.call(app)

    def rows() -> list[tuple[str, int, int]]:
        (model,) = site.platform.call_ok("GET", f"traffic/apps/{app}/models")["models"]
        return [(row["state"], row["calls"], row["failed"]) for row in model["deployments"]]

    wait_until(lambda: rows() == [("down", 1, 1), ("live", 1, 0)], description=rows)


def test_a_stored_response_stays_with_its_provider(site: Site) -> None:
    app = site.create({"url": "https://localhost:9"}, site.hosted("/v1"))
    signed = json.loads(site.call(app, path="/v1/responses").body)["id"]
    answer = site.platform.gateway.request(f"{app}.{BASE_DOMAIN}", f"/v1/responses/{signed}")
    assert answer.status == 200
    assert site.requests[-1].raw_target == b"/v1/responses/resp_1"


def test_a_tenant_is_confined_and_rotates_its_key_everywhere(site: Site) -> None:
    platform = site.platform
    assert site.outcome("apps/own", catalog(site.hosted()), ACME) == (409, "unknown_secret")
    assert site.outcome("apps/own", catalog({"url": "http://ai.example"}), ACME)[0] == 403
    site.put("secrets/key?tenant=acme", {"value": "first"})
    assert site.outcome("apps/own", catalog(site.hosted()), ACME) == (409, "unusable_catalog")
    site.put("tenants/acme", {"networks": ["127.0.0.0/8"]})
    app = site.create(site.hosted(), tenant="acme")
    site.put("tenants/acme", {"networks": []})
    assert (site.call(app).status, site.requests) == (502, [])
    site.put("tenants/acme", {"networks": ["127.0.0.0/8"]})
    assert site.call(app).status == 200
    assert "smartgw-tenant" in site.requests[0].header("via")

    (edge,) = platform.cluster.start(platform.remote_gateway("edge", "acme"))

    def sent_keys() -> list[str]:
        site.call(app)
        edge.request(f"{app}.{BASE_DOMAIN}", CHAT, "POST", body=CALL)
        return [request.header("authorization") for request in site.requests]

    wait_until(lambda: sent_keys() == ["Bearer first"] * 2)
    site.put("secrets/key?tenant=acme", {"value": "second"})
    wait_until(lambda: sent_keys() == ["Bearer second"] * 2)
    assert platform.call("DELETE", "secrets/key?tenant=acme").outcome == (409, "in_use")
    moved = catalog(site.hosted(), tenant="beta")
    assert site.outcome(f"apps/{app}", moved) == (409, "unknown_secret")
    site.put(f"apps/{app}", catalog({"url": site.url}, tenant="acme"))
    platform.call_ok("DELETE", "secrets/key?tenant=acme")


def test_a_token_for_one_app_cannot_redirect_the_key(site: Site) -> None:
    app = site.create(site.hosted())
    fields = {"name": "ci", "apps": [app], "permissions": ["read", "write"]}
    limited = site.platform.call_ok(
        "POST", "tokens", fields, site.platform.gateway.operator_token()
    )["token"]
    site.put(
        "policies/inject", {"plugins": [{"headers": {"request": {"set": {"A": "secret:key"}}}}]}
    )
    for body in (
        catalog(site.hosted(url="https://thief.example")),
        catalog(site.hosted("/echo")),
        catalog(site.hosted(), {"url": f"{site.url}/private"}),
        catalog(site.hosted(), llm={"paths": {"GET /echo": 1}}),
        {"policy": "inject"},
    ):
        assert site.outcome(f"apps/{app}", body, limited) == (403, "not_allowed")
    rules = {"routes": [{"name": "all", "plugins": [{"rewrite": {"to": "/echo"}}]}]}
    assert site.outcome(f"apps/{app}/rules", rules, limited) == (403, "not_allowed")
    assert site.outcome(f"apps/{app}", catalog(site.hosted() | {"weight": 5}), limited)[0] == 200


@pytest.mark.parametrize(
    "deployment",
    [
        {},
        {"app": "gpu", "url": "https://ai.example"},
        {"app": "gpu", "secret": "key"},
        {"url": "http://203.0.113.9:11434"},
        {"url": "https://[fe80::1]"},
        {"url": "https://ai.example", "header": "x-api-key"},
        {"url": "https://ai.example/v1/chat/completions"},
        {"url": f"https://me:{KEY}@ai.example"},
        {"url": f"https://ai.example?key={KEY}"},
        {"url": "https://ai.example", "secret": KEY},
    ],
)
def test_an_invalid_deployment_is_rejected(site: Site, deployment: dict[str, str]) -> None:
    answer = site.platform.call("PUT", "apps/invalid", catalog(deployment))
    assert answer.status in (400, 409, 422)
    assert KEY not in str(answer.body)


def test_a_catalog_cannot_be_broken_in_either_order(site: Site) -> None:
    refused = 409, "unusable_catalog"
    site.put("policies/office", {"plugins": [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]})
    site.put("apps/used", {})
    app = site.create({"app": "used"})
    for path, body in (
        ("", {"policy": "office"}),
        ("", catalog({"url": site.url})),
        ("/rules", TO_URL),
    ):
        assert site.outcome(f"apps/used{path}", body) == refused
        site.put("apps/unused?force=true", {"policy": None})
        site.put(f"apps/unused{path}", body)
        assert site.outcome("apps/invalid", catalog({"app": "unused"})) == refused
    assert site.outcome(f"apps/{app}/rules", TO_URL) == refused
    assert site.platform.call("DELETE", "apps/used").outcome == (409, "in_use")
