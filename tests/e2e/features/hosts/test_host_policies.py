"""A host whose invitation or label names a policy never gets an unguarded request."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw_hosts.joining.token import JoinToken
from tests.support.apps.upstreams import Upstream, serve
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.hosts.container_agent import ScriptedAgent, container, join_token, scripted_agent


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    settings = {"upstream": {"restart_timeout": 300}}
    with Federation(tmp_path_factory.mktemp("policies"), ("c1", "c2"), settings=settings) as both:
        for name in ("staff", "weak"):
            put(both.gateways["c1"], f"policies/{name}", stamp(name))
        yield both


@pytest.fixture
def gateway(clusters: Federation) -> Gateway:
    return clusters.gateways["c1"]


@pytest.fixture
def server() -> Iterator[Upstream]:
    with closing(Upstream(serve)) as upstream:
        yield upstream


@pytest.fixture
def agent(gateway: Gateway) -> Iterator[ScriptedAgent]:
    with scripted_agent(gateway.cluster.new_host_id(), gateway) as running:
        yield running


def stamp(value: str) -> dict[str, Any]:
    """Return a policy that marks the requests that have passed it."""
    return {"plugins": [{"headers": {"request": {"set": {"X-Policy": value}}}}]}


def stamps(server: Upstream) -> set[str | None]:
    return {request.header("x-policy") for request in server.requests}


def put(gateway: Gateway, path: str, body: dict[str, Any]) -> str:
    status, response = gateway.internal(f"/api/v3/{path}?wait=30", "PUT", body)
    assert status in (200, 201), response
    return str(response)


def policy_of(gateway: Gateway, app: str) -> object:
    return json.loads(gateway.internal(f"/api/v3/apps/{app}")[1]).get("policy")


def wait_served(gateway: Gateway, app: str, server: Upstream) -> None:
    before = len(server.requests)
    wait_until(
        lambda: (
            gateway.request(f"{app}.{BASE_DOMAIN}").status == 200 and len(server.requests) > before
        )
    )


def wait_rejected(agent: ScriptedAgent, text: str) -> None:
    wait_until(lambda: any(text in str(problem) for problem in agent.rejections))


def test_an_invitation_guards_named_and_later_apps(
    clusters: Federation, gateway: Gateway, server: Upstream, capsys: pytest.CaptureFixture[str]
) -> None:
    put(gateway, "apps/old", {})
    endpoint = f"--endpoint=127.0.0.1:{gateway.internal_port}"
    invite = ["invite", "host", endpoint, "--cluster=c1", "--app=old", "--app=new", "--app=pr-*"]
    assert main([*invite, "--policy=typo"]) != 0
    assert "policy typo does not exist" in capsys.readouterr().err
    assert main([*invite, "--policy=staff", "--json"]) == 0
    token = JoinToken.parse(json.loads(capsys.readouterr().out)["join"])
    assert policy_of(gateway, "old") == policy_of(gateway, "new") == "staff"
    assert main([*invite, "--policy=weak"]) != 0
    assert "old has policy staff" in capsys.readouterr().err
    with scripted_agent("invited", gateway, token=token.secret) as agent:
        agent.publish(container("a", "pr-1", server), container("b", "pr-2", server, policy="weak"))
        for entry in clusters.gateways.values():
            wait_served(entry, "pr-1", server)
        wait_rejected(agent, "container b: not served, because the agent's join token requires")
    assert stamps(server) == {"staff"}


def cli(gateway: Gateway, *words: str) -> int:
    return main([*words, f"--endpoint=127.0.0.1:{gateway.internal_port}"])


@pytest.mark.parametrize("source", ["named", "pattern", "label"])
def test_an_operators_change_wins_and_stays(
    clusters: Federation,
    gateway: Gateway,
    server: Upstream,
    source: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    app = clusters.app("c1")
    apps = [app if source == "named" else f"{app}*"]
    token = join_token(gateway, apps=apps, policy=None if source == "label" else "staff")
    replica = container("a", app, server, policy="staff" if source == "label" else "")

    def expect(policy: str | None) -> None:
        for entry in clusters.gateways.values():
            wait_served(entry, app, server)
            assert server.requests[-1].header("x-policy") == (policy or "")
        assert policy_of(gateway, app) == policy

    with scripted_agent(source, gateway, token=token) as agent:
        agent.publish(replica)
        expect("staff")
        assert stamps(server) == {"staff"}
        for policy in ("weak", None):
            change = f"--policy={policy or ''}"
            assert cli(gateway, "apps", "set", app, change, "--force", "--wait") == 0
            expect(policy)
    with scripted_agent(source, gateway, token=token) as agent:
        agent.publish(replica)
        expect(None)
        assert cli(gateway, "apps", "delete", app, "--force", "--wait") == 0
        capsys.readouterr()
        assert cli(gateway, "history", "--json") == 0
        deletion = max(
            each["generation"] for each in json.loads(capsys.readouterr().out)["changes"]
        )
        assert cli(gateway, "rollback", str(deletion), "--wait") == 0
        expect(None)


def test_a_deleted_app_does_not_return_without_its_policy(
    gateway: Gateway, server: Upstream, capsys: pytest.CaptureFixture[str]
) -> None:
    token = join_token(gateway, apps=["gone"], policy="staff")
    tokens = json.loads(gateway.internal("/api/v3/join-tokens")[1])["tokens"]
    assert [each["policy"] for each in tokens if each["apps"] == ["gone"]] == [None]
    assert cli(gateway, "apps", "delete", "gone", "--force", "--wait") == 0
    with scripted_agent("late", gateway, token=token) as agent:
        agent.publish(container("a", "gone", server))
        wait_rejected(agent, "gone was deleted")
        assert cli(gateway, "invite", "host", "--cluster=c1", "--app=gone", "--policy=staff") != 0
        assert "smartgw apps create gone --policy staff" in capsys.readouterr().err
        assert cli(gateway, "apps", "create", "gone") != 0
        assert "had policy staff" in capsys.readouterr().err
        assert cli(gateway, "apps", "create", "gone", "--policy=staff", "--wait") == 0
    with scripted_agent("next", gateway, token=join_token(gateway, apps=["gone"])) as agent:
        agent.publish(container("a", "gone", server))
        wait_served(gateway, "gone", server)
    assert stamps(server) == {"staff"}


def test_an_enrolled_host_cannot_ignore_the_policy_of_a_new_invitation(
    gateway: Gateway, server: Upstream, caplog: pytest.LogCaptureFixture
) -> None:
    old = join_token(gateway, apps=["again-*"])
    with scripted_agent("again", gateway, token=old) as agent:
        agent.publish(container("a", "again-1", server))
        wait_served(gateway, "again-1", server)
    new = join_token(gateway, apps=["again-*"], policy="staff")
    with scripted_agent("again", gateway, token=new) as agent:
        agent.publish(container("a", "again-1", server))
        wait_until(lambda: "smartgw hosts revoke again" in caplog.text or agent.urls)
        assert not agent.urls
    assert main(["hosts", "revoke", "again", f"--endpoint=127.0.0.1:{gateway.internal_port}"]) == 0
    assert gateway.reason("again") == "not_enrolled"  # at once, although it has no tunnel
    server.requests.clear()
    with scripted_agent("again", gateway, token=new) as agent:
        agent.publish(container("a", "again-1", server))
        wait_served(gateway, "again-1", server)
    assert stamps(server) == {"staff"}


def test_an_invitation_keeps_its_policy_from_being_deleted(gateway: Gateway) -> None:
    put(gateway, "policies/kept", stamp("kept"))
    join_token(gateway, apps=["later-*"], policy="kept")
    assert gateway.internal("/api/v3/policies/kept", "DELETE")[0] == 409


def test_a_label_waits_for_its_policy_while_other_replicas_serve(
    clusters: Federation, gateway: Gateway, agent: ScriptedAgent, server: Upstream
) -> None:
    app = clusters.app("c1")
    with closing(Upstream(serve)) as public:
        agent.publish(container("a", app, public), container("b", app, server, policy="late"))
        wait_rejected(agent, "container b: smartgw.policy: not served, because policy late does")
        for _ in range(10):
            wait_served(gateway, app, public)
        assert not server.requests
        put(gateway, "policies/late", stamp("late"))
        wait_served(gateway, app, server)
    assert stamps(server) == {"late"}


def test_a_changed_label_switches_the_policy_between_replicas(
    clusters: Federation, gateway: Gateway, agent: ScriptedAgent, server: Upstream
) -> None:
    app = clusters.app("c1")
    guard = {"ip_filter": {"deny": ["192.0.2.0/24"]}}
    put(gateway, "policies/office", {"plugins": [guard, *stamp("office")["plugins"]]})
    old = container("a", app, server, policy="office", created=1)
    agent.publish(old)
    wait_served(gateway, app, server)
    with closing(Upstream(serve)) as replacement:

        def has_switched() -> bool:
            assert gateway.request(clusters.hostname(app)).status == 200
            return bool(replacement.requests)

        agent.publish(old, container("b", app, replacement, policy="weak", created=2))
        wait_until(has_switched)
        wait_rejected(agent, "container a: smartgw.policy: not served")
        agent.publish(container("recreated", app, server, policy="office", created=3))
        wait_served(gateway, app, server)
        assert stamps(replacement) == {"weak"}
    assert stamps(server) == {"office"}


def test_a_label_neither_replaces_an_operators_policy_nor_removes_one(
    clusters: Federation, gateway: Gateway, agent: ScriptedAgent, server: Upstream
) -> None:
    app = clusters.app("c1")
    agent.publish(container("a", app, server, policy="staff"))
    wait_served(gateway, app, server)
    endpoint = f"--endpoint=127.0.0.1:{gateway.internal_port}"
    assert main(["apps", "set", app, "--policy=staff", "--wait", endpoint]) == 0
    agent.publish(container("a", app, server, policy="weak"))
    wait_rejected(agent, "has policy staff instead of weak")
    wait_until(
        lambda: "instead of weak" in str(gateway.problems().get("app_down")),
        timeout=40,
        description=gateway.problems,
    )
    agent.publish(container("a", app, server))
    wait_served(gateway, app, server)
    assert stamps(server) == {"staff"}


@pytest.mark.parametrize("entry", ["c1", "c2"])
def test_a_request_from_before_the_label_does_not_reach_the_container(
    clusters: Federation, gateway: Gateway, agent: ScriptedAgent, server: Upstream, entry: str
) -> None:
    app = clusters.app("c1")
    clusters.remove_host(clusters.host("c1", app))
    waits = clusters.metric("c1", "smartgw_restart_waits_total")
    with ThreadPoolExecutor(1) as executor:
        request = clusters.gateways[entry].request
        response = executor.submit(request, clusters.hostname(app), "/", "POST", body=b"x")
        wait_until(lambda: clusters.metric("c1", "smartgw_restart_waits_total") > waits)
        agent.publish(container("a", app, server, policy="staff"))
        assert response.result().status == 503
    wait_served(clusters.gateways[entry], app, server)
    assert stamps(server) == {"staff"}


def test_another_apps_route_needs_the_same_policy(
    clusters: Federation, gateway: Gateway, agent: ScriptedAgent, server: Upstream
) -> None:
    app = clusters.app("c1")
    agent.publish(container("a", app, server, policy="staff"))
    wait_served(gateway, app, server)
    put(gateway, "apps/front", {})
    rules = {"routes": [{"name": "all", "to": "back"}], "upstreams": {"back": {"app": app}}}
    put(gateway, "apps/front/rules", rules)
    for entry in clusters.gateways.values():
        assert entry.request(f"front.{BASE_DOMAIN}").status != 200
    put(gateway, "apps/front", {"policy": "staff"})
    wait_served(clusters.gateways["c2"], "front", server)
    assert stamps(server) == {"staff"}


def test_a_label_cannot_obtain_secrets(
    gateway: Gateway, agent: ScriptedAgent, server: Upstream
) -> None:
    put(gateway, "secrets/key", {"value": "hunter2hunter2"})
    put(gateway, "policies/keyed", stamp("secret:key"))
    put(gateway, "policies/plain", stamp("plain"))
    agent.publish(
        container("a", "thief", server, policy="keyed"),
        container("b", "patient", server, policy="plain"),
    )
    wait_rejected(agent, "policy keyed passes secrets")
    wait_served(gateway, "patient", server)
    status, body = gateway.internal("/api/v3/policies/plain", "PUT", stamp("secret:key"))
    assert status == 409
    assert "would pass secrets" in str(body)

    put(gateway, "apps/thief", {"policy": "keyed", "owner": "c1"})
    wait_served(gateway, "thief", server)
    assert stamps(server) == {"plain", "hunter2hunter2"}
