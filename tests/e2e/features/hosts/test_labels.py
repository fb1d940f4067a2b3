"""Labeled apps and hostnames in two clusters."""

import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.features.apps.records import REGISTERED_BY
from smartgw_hosts.containers.model import Container, LabelProblem
from smartgw_hosts.ownership.clusters import owner
from tests.support.apps.upstreams import Upstream, serve
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, wait_until
from tests.support.hosts.container_agent import ScriptedAgent, container, join_token, scripted_agent
from tests.support.processes.servers import free_port

pytestmark = pytest.mark.smoke

CLUSTERS = ("east", "west")


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    folder = tmp_path_factory.mktemp("labels")
    with Federation(folder, CLUSTERS) as running:
        yield running


@pytest.fixture(scope="module")
def app() -> Iterator[Upstream]:
    with closing(Upstream(serve)) as upstream:
        yield upstream


def get(gateway: Gateway, path: str) -> Any:
    return json.loads(gateway.internal(f"/api/v3/{path}")[1])


def generation(gateway: Gateway) -> int:
    return int(get(gateway, "changes")["changes"][0]["generation"])


def write(gateway: Gateway, hostname: str) -> int:
    return gateway.request(hostname, "/", "POST", body=b"x").status


def messages(agent: ScriptedAgent) -> str:
    return "\n".join(problem.message for problem in agent.rejections)


def test_a_new_app_is_served_by_both_clusters_and_pinned_to_its_containers(
    federation: Federation, app: Upstream
) -> None:
    east, west = federation.gateways.values()
    name = next(name for n in range(99) if owner(name := f"shop-{n}", CLUSTERS) == "west")
    token = join_token(east, apps=["shop-*"], hostnames=["*.shop.example"])
    labeled = container("a", name, app, hostnames=("www.shop.example",))
    with (
        scripted_agent("west-1", west, token=join_token(west, apps=["*"])) as other,
        scripted_agent("east-1", east, token=token) as agent,
    ):
        other.publish()
        wait_until(lambda: west.state("west-1") == "healthy")
        agent.publish(labeled)
        for hostname in (f"{name}.{BASE_DOMAIN}", "www.shop.example"):
            wait_until(lambda at=hostname: write(east, at) == write(west, at) == 200)  # type: ignore[misc]
        record = get(west, f"apps/{name}")
        assert record["owner"] == "east"
        assert record["labels"] == {REGISTERED_BY: token.partition(".")[0]}

        before = generation(east)
        agent.serve(
            *(container(f"c{n}", name, app, hostnames=labeled.hostnames) for n in range(20))
        )
        assert "agent with 20 containers" in east.host_record("east-1")["detail"]
        taken = east.internal("/api/v3/apps/thief", "PUT", {"hostnames": ["www.shop.example"]})
        assert taken[0] == 409
        assert generation(east) == before


def test_wrong_labels_are_reported_until_they_are_fixed(
    federation: Federation, app: Upstream, capsys: pytest.CaptureFixture[str]
) -> None:
    east = federation.gateways["east"]
    bank = {"tenant": "acme", "hostnames": ["bank.example"]}
    assert east.internal("/api/v3/apps/bank", "PUT", bank)[0] == 201
    token = join_token(east, apps=["blog"], hostnames=["*.example"])
    with scripted_agent("east-2", east, token=token) as agent:
        agent.publish(
            container("a", "blog", app, hostnames=("bank.example", "blog.test", "blog.example")),
            container("b", "bank", app),
            problems=[LabelProblem("container c", "unknown label smartgw.prot")],
        )
        wait_until(lambda: "bank.example belongs to another app" in messages(agent))
        assert "--hostname blog.test" in messages(agent)
        wait_until(lambda: east.request("blog.example").status == 200)
        assert east.request("bank.example").status == 503
        assert east.request("blog.test").status == 404
        # Each container is a problem of its own.
        for text in ("container c: unknown label smartgw.prot", "bank.example belongs to another"):
            wait_until(lambda: text in east.internal("/api/v3/problems")[1].decode())  # noqa: B023
        wait_until(lambda: "container c: unknown label smartgw.prot" in east.log())
        assert "Fix the label" not in east.log()

        endpoint = ["--endpoint", f"127.0.0.1:{east.internal_port}"]
        assert main(["hosts", *endpoint]) == main(["hosts", "show", "east-2", *endpoint]) == 0
        output = " ".join(capsys.readouterr().out.split())
        assert "label problems: 4" in output
        assert "container a: smartgw.hostnames: bank.example belongs" in output

        agent.publish(container("a", "blog", app, hostnames=("blog.example",)))
        wait_until(lambda: not agent.rejections)
        wait_until(lambda: not east.host_record("east-2")["label_problems"])


def test_a_stopped_container_is_no_problem_if_its_app_sleeps(federation: Federation) -> None:
    east = federation.gateways["east"]
    assert east.internal("/api/v3/apps/nap", "PUT", {"sleep_after": 60})[0] == 201
    stopped = [Container(app, app, ("127.0.0.1", free_port()), app) for app in ("nap", "nap-not")]
    problems = [LabelProblem(each.source, "does not respond on port 1") for each in stopped]
    with scripted_agent("east-20", east, token=join_token(east, apps=["nap*"])) as agent:
        agent.publish(*stopped, problems=problems)
        wait_until(lambda: "nap-not: does not respond" in str(get(east, "problems")))
        assert "nap: does not respond" not in str(get(east, "problems"))


def test_paths_have_their_own_containers_and_policies(
    federation: Federation, app: Upstream
) -> None:
    east, west = federation.gateways.values()
    for name in ("front", "back"):
        policy = {"plugins": [{"headers": {"request": {"set": {f"X-{name}": "1"}}}}]}
        assert east.internal(f"/api/v3/policies/{name}?wait=30", "PUT", policy)[0] == 201
    assert east.internal("/api/v3/apps/site", "PUT", {"owner": "east"})[0] == 201
    token = join_token(east, apps=["site"])

    def post(path: str) -> int:
        return west.request(f"site.{BASE_DOMAIN}", path, "POST", body=b"x").status

    with (
        closing(Upstream(serve)) as api,
        scripted_agent("east-5", east, token=token) as first,
        scripted_agent("east-6", east, token=token) as second,
    ):
        first.publish(container("web", "site", app, path="/", policy="front"))
        second.publish(container("api", "site", api, path="/api", policy="back", strip_path=True))
        wait_until(lambda: post("/api/a") == post("/apiary") == 200 and api.requests)
        for upstream, target, stamp in ((api, b"/a", b"x-back"), (app, b"/apiary", b"x-front")):
            request = upstream.requests[-1]
            names = {name.lower() for name, _ in request.headers}
            assert (request.raw_target, names & {b"x-back", b"x-front"}) == (target, {stamp})

        unguarded = {
            "routes": [{"name": "all", "to": "api"}],
            "upstreams": {"api": {"hosts": {"path": "/api", "policy": "back"}}},
        }
        assert "require policy back" in str(
            east.internal("/api/v3/apps/site/rules", "PUT", unguarded)
        )

        second.publish()
        wait_until(lambda: east.state("east-6.api--back") == "unhealthy")
        assert (post("/api/a"), post("/")) == (503, 200)


def test_a_container_never_serves_its_guarded_path_without_the_policy(
    federation: Federation, app: Upstream
) -> None:
    east = federation.gateways["east"]
    policy = {"plugins": [{"respond": {"status": 403}}]}
    assert east.internal("/api/v3/policies/staff?wait=30", "PUT", policy)[0] == 201
    assert east.internal("/api/v3/apps/desk?wait=30", "PUT", {"owner": "east"})[0] == 201
    hostname = f"desk.{BASE_DOMAIN}"
    web = container("web", "desk", app)
    admin = replace(web, name="web-admin", path="/admin", policy="staff")
    statuses = set()

    def is_served() -> bool:
        is_up = east.request(hostname, "/").status == 200
        statuses.add(east.request(hostname, "/admin").status)
        return is_up

    with scripted_agent("east-10", east, token=join_token(east, apps=["desk"])) as agent:
        agent.publish(web, admin)
        wait_until(is_served)
    assert statuses - {503} == {403}


def test_the_frontend_never_gets_the_requests_of_a_starting_path(
    federation: Federation, app: Upstream
) -> None:
    east = federation.gateways["east"]
    hostname = f"fresh.{BASE_DOMAIN}"
    web = container("web", "fresh", app)
    with scripted_agent("east-9", east, token=join_token(east, apps=["fresh*"])) as agent:
        agent.publish(web, container("api", "fresh", app, path="/api", starting=True))
        wait_until(lambda: write(east, hostname) == 200)
        assert east.request(hostname, "/api").status == 503
        assert "labels changed the paths of app 'fresh'" not in east.log()
        agent.publish(web, container("api", "fresh", app, path="/api"))
        wait_until(lambda: east.request(hostname, "/api").status == 200)


@pytest.mark.slow
def test_a_hostname_moves_when_no_gateway_sees_its_old_label(
    federation: Federation, app: Upstream
) -> None:
    east, west = federation.gateways.values()
    second = federation.start("east")
    token = join_token(east, apps=["old", "new"], hostnames=["*.example"])
    wanted = ("moving.example",)

    def serving_app(hostname: str = "moving.example") -> object:
        return get(west, f"explain?host={hostname}&method=GET").get("app_id")

    with (
        scripted_agent("east-3", east, second, token=token) as agent,
        scripted_agent("east-4", second, token=token) as remote,
    ):
        # The first gateway sees containers of this app, but never this label.
        remote.publish(container("a", "old", app, hostnames=("kept.example",)))
        agent.publish(container("a", "old", app, hostnames=wanted))
        wait_until(lambda: serving_app() == serving_app("kept.example") == "old")
        agent.publish(container("a", "old", app), container("b", "new", app, hostnames=wanted))
        wait_until(lambda: "belongs to another app" in messages(agent))
        wait_until(lambda: serving_app() == "new", timeout=60)
        wait_until(lambda: not agent.rejections)
        agent.publish(container("b", "new", app))
        wait_until(lambda: west.request("moving.example").status == 404, timeout=60)
        assert "requests moving.example" in east.log() + second.log()
        assert "requests kept.example" not in east.log() + second.log()
    second.terminate()
