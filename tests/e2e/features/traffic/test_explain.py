"""`explain` agrees with real requests, for every plugin and both schemes."""

import json
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from smartgw.proxy.plugins.registry import PLUGINS
from smartgw.proxy.plugins.scrypt import hash_password
from tests.support.api import issuer
from tests.support.clients.raw_http import RawResponse
from tests.support.clients.tls import https_get, write_certificate
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.plugin_gateway import FAILING_PLUGINS, PluginGateway
from tests.support.gateways.rollout_gateways import call
from tests.support.processes.servers import Valkey, free_port

SETTINGS: dict[str, dict[str, Any]] = {
    "basic_auth": {"users": {"ann": hash_password(b"right", bytes(16))}},
    "body_limit": {"max_bytes": 4},
    "compress": {},
    "error": {"403": "<h1>No"},
    "forward_auth": {"url": "http://127.0.0.1:1/"},
    "headers": {"request": {"remove": ["Authorization"]}},
    "https_redirect": {},
    "ip_filter": {"deny": ["127.0.0.0/8"]},
    "python": {"file": "fail.py"},
    "rate_limit": {"requests": 2, "window": 3600},
    "redirect": {"to": "/new"},
    "require_caller": {"any": True},
    "respond": {"except": ["192.0.2.1"]},
    "rewrite": {"to": "/new"},
    "sign_in": {"groups": ["staff"]},
    "timeout": {"seconds": 30},
}
CHAINS = [*PLUGINS, "headers-basic_auth", "basic_auth-redirect", "basic_auth-ip_filter"]
RIGHT = "Authorization: Basic " + b64encode(b"ann:right").decode()
WRONG = "Authorization: Basic " + b64encode(b"ann:wrong").decode()


SIGN_IN = {"hostnames": ["api.test"], "oidc": {"issuer": "https://id.test", "client_id": "a"}}
BROWSER = "Accept: text/html"


@pytest.fixture(scope="module")
def plugged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    folder = tmp_path_factory.mktemp("explain")
    with PluginGateway(folder, issuer.settings(folder) | SIGN_IN) as running:
        (running.plugin_dir / "fail.py").write_text(FAILING_PLUGINS["framing"])
        yield running


class HttpsGateway(PluginGateway):
    """Serves HTTPS, and redirects plain HTTP unless an app has `plain_http`."""

    def __init__(self, folder: Path) -> None:
        self._port = free_port()
        files = [write_certificate(folder), write_certificate(folder, "api", ["api.test"])]
        https = {
            "listen": {"https": [f"127.0.0.1:{self._port}"]},
            "certs": {"files": files, "redirect": True},
        }
        super().__init__(folder, issuer.settings(folder) | SIGN_IN | https)
        (self.plugin_dir / "fail.py").write_text(FAILING_PLUGINS["framing"])

    def get(self, scheme: str, hostname: str, path: str = "/", *headers: str) -> RawResponse:
        if scheme == "https":
            return https_get(self.gateway, self._port, hostname, path, *headers)
        return self.gateway.request(hostname, path, "GET", *headers)


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpsGateway]:
    with HttpsGateway(tmp_path_factory.mktemp("explain-https")) as running:
        yield running


def explain(gateway: Gateway, host: str, **query: str) -> Any:
    return call(gateway, "GET", f"explain?{urlencode({'host': host, **query})}")


@pytest.mark.parametrize("callers", [None, ["keys"], ["anyone", "sessions"]])
def test_explain_agrees_with_real_requests(
    plugged: PluginGateway, callers: list[str] | None
) -> None:
    gateway = plugged.gateway
    routes = [
        {
            "name": f"r{number}",
            "match": [{"path": f"/{chain}"}],
            "plugins": [{name: SETTINGS[name]} for name in chain.split("-")],
        }
        for number, chain in enumerate(CHAINS)
    ]
    host = plugged.app({"routes": routes})
    if callers:
        plugged.put(host.app, "", {"callers": callers})
    key = call(gateway, "POST", "keys?wait=20", {"apps": [host.app]})
    foreign_key = call(gateway, "POST", "keys?wait=20", {"apps": [plugged.app([]).app]})
    tokens = (key["key"], foreign_key["key"], issuer.token("session"), "garbage")
    headers = ["X-A: 1", RIGHT, WRONG, *(f"Authorization: Bearer {token}" for token in tokens)]
    # The parameters of `explain`, and the header and body of the equivalent real request.
    cases: list[tuple[dict[str, str], str, bytes]] = [
        *(({"header": header}, header, b"") for header in headers),
        ({"key": key["id"]}, f"Authorization: Bearer {key['key']}", b""),
        ({"header": "Content-Length: 4"}, "X-A: 1", b"1234"),
        ({"header": "Content-Length: 5"}, "X-A: 1", b"12345"),
        ({}, "X-A: 1", b"12345"),
    ]
    outcomes = set()
    for chain, (query, header, body) in product(CHAINS, cases):
        method = "POST" if body else "GET"
        found = explain(gateway, host.hostname, path=f"/{chain}", method=method, **query)
        real = gateway.request(host.hostname, f"/{chain}", method, header, body=body)
        case = (chain, query, found["steps"], real.body)
        outcomes.add(found["outcome"])
        if found["outcome"] == "depends":
            needs_io = chain in ("forward_auth", "python", "rate_limit", "sign_in")
            has_secret = "Authorization" in query.get("header", "")
            assert needs_io or has_secret or (chain == "body_limit" and not query), case
        elif found["depends_on"]:
            assert found["outcome"] == "refused", case
            assert real.status >= 400 or real.status == found["status"], case
        else:
            assert real.status == (found["status"] or 200), case
            assert not found["reason"] or plugged.reason(real.body) == found["reason"], case
    assert outcomes == {"served", "refused", "answered", "depends"}


@pytest.mark.parametrize(
    ("fields", "over_http"),
    [({}, 308), ({"plain_http": True}, 403), ({"plain_http": True, "callers": ["keys"]}, 401)],
)
def test_explain_agrees_with_real_requests_over_both_schemes(
    secure: HttpsGateway, fields: dict[str, object], over_http: int
) -> None:
    """The hostname is not under `localhost`, where passwords work without HTTPS."""
    plugins = {name: {name: SETTINGS[name]} for name in PLUGINS}
    plugins["password"] = {"sign_in": SETTINGS["basic_auth"]}
    routes = [
        {"name": f"r{number}", "match": [{"path": f"/{name}"}], "plugins": [plugin]}
        for number, (name, plugin) in enumerate(plugins.items())
    ]
    host = secure.app({"routes": routes})
    secure.put(host.app, "?wait=20&force=true", fields)
    for name, scheme, header in product(plugins, ("http", "https"), ("X-A: 1", BROWSER, RIGHT)):
        path = f"/{name}"
        found = explain(secure.gateway, host.hostname, scheme=scheme, path=path, header=header)
        real = secure.get(scheme, host.hostname, path, header)
        case = (name, scheme, header, found["steps"], real.status, real.body)
        if found["outcome"] == "depends":
            needs_io = name in ("forward_auth", "python", "rate_limit", "sign_in")
            may_sign_in = (name, scheme, header) == ("password", "https", BROWSER)
            assert needs_io or may_sign_in or header == RIGHT, case
            assert real.status != 308, case
        elif found["depends_on"]:
            assert found["outcome"] == "refused", case
            assert real.status >= 400 or real.status == found["status"], case
        else:
            assert real.status == (found["status"] or 200), case
            if found["reason"] and header != BROWSER:
                assert secure.reason(real.body) == found["reason"], case
    statuses = [
        explain(secure.gateway, host.hostname, path="/password", scheme=scheme)["status"]
        for scheme in ("http", "https", "")
    ]
    assert statuses == [over_http, 401, 401]


def test_only_https_has_a_server_name_and_reaches_the_dashboard(secure: HttpsGateway) -> None:
    host = secure.app([])
    secure.put(host.app, "?wait=20&force=true", {"plain_http": True})
    plugins = [{"ip_filter": SETTINGS["ip_filter"]}]
    routes = [{"name": "a", "match": [{"sni": [host.hostname]}], "plugins": plugins}, {"name": "b"}]
    secure.put(host.app, "/rules?wait=20&force=true", {"routes": routes})
    for scheme, hostname, status in (
        ("https", host.hostname, 403),
        ("http", host.hostname, 421),
        ("http", "api.test", 308),
    ):
        assert secure.get(scheme, hostname).status == status
        assert explain(secure.gateway, hostname, scheme=scheme)["status"] == status
    assert explain(secure.gateway, "api.test")["outcome"] == "api"


def test_explain_charges_nothing_and_reveals_no_password(plugged: PluginGateway) -> None:
    gateway = plugged.gateway
    host = plugged.app([{name: SETTINGS[name]} for name in ("rate_limit", "basic_auth")])
    unknown_user = "Authorization: Basic " + b64encode(b"bob:right").decode()
    results = [explain(gateway, host.hostname, header=h) for h in (RIGHT, WRONG, unknown_user)]
    assert len({json.dumps({**result, "limit": None}) for result in results}) == 1
    assert results[0]["outcome"] == "depends"
    assert not host.upstream.requests
    statuses = [gateway.request(host.hostname, "/", "GET", RIGHT).status for _ in range(3)]
    assert statuses == [200, 200, 429]
    assert explain(gateway, host.hostname, header=RIGHT)["reason"] == "rate_limited"


def test_explain_counts_the_requests_to_other_gateways() -> None:
    with Valkey() as valkey, ExitStack() as stack:
        cluster = Cluster()
        stack.callback(cluster.stop)
        settings = {
            "redis": {"servers": [f"valkey://127.0.0.1:{valkey.port}"], "timeout": 1},
            "rate_limits": {"requests": 30},
        }
        busy = cluster.gateway(settings)
        idle = cluster.gateway(settings)
        host = cluster.host()

        def is_limited() -> bool:
            for _ in range(30):
                busy.request(host.hostname)
            return bool(explain(idle, host.hostname)["reason"] == "rate_limited")

        wait_until(is_limited)
