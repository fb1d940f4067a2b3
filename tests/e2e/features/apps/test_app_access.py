"""An app's `access` agrees with what requests without a credential get."""

import json
from collections.abc import Iterator
from contextlib import closing
from secrets import token_hex
from typing import Any

import bcrypt
import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import Host, wait_until
from tests.support.gateways.plugin_gateway import PluginGateway

KEY = {"require_caller": {"any": True}}
PASSWORD = {"basic_auth": {"users": {"anna": bcrypt.hashpw(b"x", bcrypt.gensalt(4)).decode()}}}
PAGE = {"respond": {"status": 200}}
BOTH = ["/", "/hook"]
GONE = {"upstreams": {"gone": {"status": 404}}}


@pytest.fixture(scope="module")
def plugged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    with PluginGateway(tmp_path_factory.mktemp("plugged")) as plugged:
        yield plugged


def call(plugged: PluginGateway, method: str, path: str, body: object = None) -> Any:
    status, answer = plugged.gateway.internal(f"/api/v3/{path}", method, body)
    assert status < 300, answer
    return json.loads(answer or "{}")


def expect(
    plugged: PluginGateway, host: Host, level: str, served: list[str], via: Host | None = None
) -> None:
    """Wait until both API views report `level`, and exactly these paths are served anonymously."""
    hostname = (via or host).hostname

    def observe() -> object:
        views = [call(plugged, "GET", f"{path}/{host.app}") for path in ("apps", "traffic/apps")]
        paths = [path for path in BOTH if plugged.gateway.request(hostname, path).status < 400]
        return {view["access"]["level"] for view in views}, paths

    wait_until(lambda: observe() == ({level}, served), description=observe)


def routes(hook: dict[str, Any], rest: dict[str, Any]) -> dict[str, Any]:
    return {
        "routes": [{"name": "hook", "match": [{"prefix": "/hook"}]} | hook, {"name": "all"} | rest]
    }


@pytest.mark.parametrize(
    ("rules", "level", "served"),
    [
        ([{"body_limit": {"max_bytes": 9}}], "public", BOTH),
        ([PASSWORD], "private", []),
        ([KEY, PAGE], "private", []),
        ([PAGE, KEY], "public", BOTH),
        ([{"ip_filter": {"deny": ["192.0.2.1"]}}], "public", BOTH),
        ([{"ip_filter": {"allow": ["0.0.0.0/0"]}}], "public", BOTH),
        ([{"ip_filter": {"allow": ["127.0.0.1"]}}], "partly_public", BOTH),
        ([{"ip_filter": {"allow": ["127.0.0.1"]}}, KEY], "private", []),
        ([{"respond": {"status": 403, "except": ["127.0.0.1"]}}], "partly_public", BOTH),
        (routes({}, {"plugins": [KEY]}), "partly_public", ["/hook"]),
        (routes({"plugins": [{"respond": {"status": 404}}]}, {"plugins": [KEY]}), "private", []),
        (routes({"plugins": [{"respond": {"status": 404}}]}, {}), "public", ["/"]),
        (GONE | routes({"plugins": [PASSWORD]}, {"to": "gone"}), "private", []),
        (GONE | routes({}, {"to": "gone"}), "public", ["/hook"]),
        (GONE | routes({"to": "gone"}, {"to": "gone"}), "private", []),
        (
            GONE | routes({"plugins": [KEY]}, {"to": "gone", "plugins": [PAGE]}),
            "partly_public",
            ["/"],
        ),
        (
            GONE | routes({"plugins": [KEY]}, {"to": {"gone": 0, "hosts": 1}}),
            "partly_public",
            ["/"],
        ),
    ],
)
def test_guards(plugged: PluginGateway, rules: Any, level: str, served: list[str]) -> None:
    expect(plugged, plugged.app(rules), level, served)


def test_callers_and_platform_plugins(plugged: PluginGateway) -> None:
    host = plugged.app({})
    plugged.put(host.app, "", {"callers": ["keys"]})
    expect(plugged, host, "private", [])
    plugged.put(host.app, "", {"callers": ["anyone"], "exposure": "internal"})
    expect(plugged, host, "internal", [])
    plugged.put(host.app, "", {"callers": ["keys", "anyone"], "exposure": "auto"})
    expect(plugged, host, "public", BOTH)
    call(plugged, "PUT", "plugins", {"plugins": [PASSWORD]})
    try:
        expect(plugged, host, "private", [])
    finally:
        call(plugged, "PUT", "plugins?force=true", {})


def test_a_login_service_may_admit_anyone(plugged: PluginGateway) -> None:
    with closing(Upstream(serve)) as service:
        host = plugged.app([{"forward_auth": {"url": f"http://127.0.0.1:{service.port}/"}}])
        expect(plugged, host, "partly_public", BOTH)


def test_policies(plugged: PluginGateway) -> None:
    host = plugged.app({})
    call(plugged, "PUT", "policies/staff", {"plugins": [{"compress": {}}]})
    plugged.put(host.app, "", {"policy": "staff"})
    expect(plugged, host, "public", BOTH)
    call(plugged, "PUT", "policies/staff", {"plugins": [KEY]})
    expect(plugged, host, "private", [])
    front = plugged.app({"upstreams": {"back": {"app": host.app}}} | routes({"to": "back"}, {}))
    expect(plugged, host, "private", ["/"], via=front)
    other = plugged.app(routes({}, {"plugins": [{"policy": "staff"}]}))
    expect(plugged, other, "partly_public", ["/hook"])


@pytest.mark.parametrize("padding", [1, 30_000], ids=["one record", "several records"])
def test_a_route_from_another_app(plugged: PluginGateway, padding: int) -> None:
    host = plugged.app([PASSWORD])
    shared = {
        "upstreams": {"back": {"app": host.app}},
        "plugins": [{"error": {"502": token_hex(padding)}}],
    }
    front = plugged.app(shared | routes({"to": "back", "plugins": [KEY]}, {}))
    expect(plugged, host, "private", ["/"], via=front)
    plugged.put(front.app, "/rules?force=true", shared | routes({"to": "back"}, {"plugins": [KEY]}))
    expect(plugged, host, "private", [], via=front)
    plugged.put(host.app, "", {"exposure": "internal"})
    expect(plugged, host, "internal", [], via=front)
    plugged.put(host.app, "/rules?force=true", {})
    expect(plugged, host, "partly_public", ["/hook"], via=front)
    plugged.put(front.app, "/rules?force=true", {})
    expect(plugged, host, "internal", [])


def test_a_catalog(plugged: PluginGateway) -> None:
    host, front = plugged.app({}), plugged.app({})
    catalog = {"catalog": {"models": {"m": [{"id": "a", "app": host.app}]}}}
    plugged.put(front.app, "", catalog | {"callers": ["keys"]})
    expect(plugged, host, "internal", [])
    plugged.put(front.app, "", catalog | {"callers": ["anyone"]})
    expect(plugged, host, "partly_public", [])


def test_a_rollout_that_removes_a_guard(plugged: PluginGateway) -> None:
    host = plugged.app([KEY])
    change = {"rules": {host.app: routes({}, {})}, "rollout": "canary", "force": True}
    path = f"rollouts/{call(plugged, 'POST', 'changes', change)['rollout']['id']}"
    expect(plugged, host, "private", [])
    call(plugged, "POST", f"{path}/start")
    wait_until(
        lambda: call(plugged, "GET", f"apps/{host.app}")["access"]["level"] == "partly_public"
    )
