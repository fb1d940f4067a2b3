"""Calls reach the containers that are labeled with their deployment, from any cluster."""

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from smartgw_hosts.containers.model import Container
from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.clients.raw_http import RawResponse
from tests.support.clusters.federation import Federation
from tests.support.gateways.budget_gateway import CHAT
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.hosts.container_agent import ScriptedAgent, container, scripted_agent
from tests.support.samples.catalogs import open_if_catalog

RESPONSES = "/v1/responses"


class Models:
    """A catalog whose deployments `a`, `b` and `c` share one app, with an agent in cluster c2.

    Each deployment has a model of the same name, and the model `ab` falls back from `a` to `b`.

    Attributes:
        declining: the containers that respond with 503.
    """

    def __init__(self, clusters: Federation, agent: ScriptedAgent, server: Upstream) -> None:
        self.agent = agent
        self.gateways = list(clusters.gateways.values())
        self.local = clusters.gateways["c2"]
        self.app = clusters.app("c2")
        self.catalog = clusters.app("c2")
        self.declining: set[str] = set()
        self._server = server
        self._containers: tuple[Container, ...] = ()
        models: dict[str, Any] = {name: [{"id": name, "app": self.app}] for name in "abc"}
        models["ab"] = [*models["a"], {"id": "b", "app": self.app, "priority": 1}]
        self.put(self.catalog, catalog={"models": models})

    def put(self, app: str, **record: object) -> None:
        status, body = self.local.internal(
            f"/api/v3/apps/{app}?wait=30", "PUT", open_if_catalog(record)
        )
        assert status in (200, 201), body

    def run(self, **deployments: str) -> None:
        """Run only these containers, each with a deployment label or ""."""
        base = container("", self.app, self._server)
        stopped = {item.name for item in self._containers} - deployments.keys()
        self._containers = tuple(
            replace(base, name=name, deployment=deployment, host_header=name)
            for name, deployment in deployments.items()
        )
        self.agent.serve(*self._containers)
        wait_until(
            lambda: all(self.local.state(self.agent.host_id(name)) != "healthy" for name in stopped)
        )
        self.local.wait_for_routing_table()

    def call(self, gateway: Gateway, model: str, path: str = CHAT, **fields: str) -> RawResponse:
        body = json.dumps({"model": model, **fields}).encode()
        return gateway.request(Federation.hostname(self.catalog), path, "POST", body=body)

    def reached(self, model: str, path: str = CHAT, **fields: str) -> set[str]:
        """Return the results of several calls at each cluster."""
        return {
            result_of(self.call(gateway, model, path, **fields)) for gateway in self.gateways * 8
        }

    def explain(self, app: str) -> Any:
        query = f"?host={Federation.hostname(app)}&method=POST&path={CHAT}"
        return json.loads(self.local.internal(f"/api/v3/explain{query}")[1])


def result_of(response: RawResponse) -> str:
    """Return the name of the container that responded, or else the error code."""
    body = json.loads(response.body)
    return str(body["container"] if response.status == 200 else body["error"]["code"])


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    with Federation(tmp_path_factory.mktemp("two"), ("c1", "c2")) as clusters:
        yield clusters


@pytest.fixture
def models(clusters: Federation) -> Iterator[Models]:
    def respond(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        name = request.header("host")
        usage = {"prompt_tokens": 1, "completion_tokens": 1}
        body = json.dumps({"id": "resp_1", "container": name, "usage": usage}).encode()
        status = "503 Loading" if name in running.declining else "200 OK"
        connection.reply(body, status, "Content-Type: application/json")

    server = Upstream(per_request(respond))
    agent_id = clusters.clusters["c2"].new_host_id()
    try:
        with scripted_agent(agent_id, clusters.gateways["c2"]) as agent:
            running = Models(clusters, agent, server)
            yield running
    finally:
        server.close()


def test_each_deployment_gets_its_own_calls(models: Models) -> None:
    models.run(a1="a", b1="b")
    assert [models.reached(model) for model in "abc"] == [{"a1"}, {"b1"}, {"no_capacity"}]
    assert models.local.host_record(models.agent.host_id("a1"))["deployment"] == "a"

    models.run(a1="a", b1="b", plain="")
    assert [models.reached(model) for model in "abc"] == [{"a1"}, {"b1"}, {"plain"}]

    models.run(b1="b", plain="")
    assert [models.reached(model) for model in "abc"] == [{"plain"}, {"b1"}, {"plain"}]


def test_other_requests_reach_only_unlabeled_containers(models: Models) -> None:
    def request(gateway: Gateway) -> RawResponse:
        return gateway.request(Federation.hostname(models.app), "/", "GET", forged)

    forged = "X-Smartgw-Deployment: a"
    models.put(models.app, exposure="public")
    models.run(a1="a")
    assert {request(gateway).status for gateway in models.gateways} == {503}
    models.run(a1="a", plain="")
    assert {result_of(request(gateway)) for gateway in models.gateways * 8} == {"plain"}


def test_a_declined_call_tries_its_deployment_and_then_the_next(models: Models) -> None:
    models.run(a1="a", a2="a", b1="b", plain="")
    models.declining = {"a1"}
    assert models.reached("ab") == {"a2"}
    models.declining = {"a1", "a2"}
    assert {result_of(models.call(gateway, "ab")) for gateway in models.gateways} == {"b1"}


def test_explain_lists_each_deployments_containers(models: Models) -> None:
    deployments = [{"id": name, "app": models.app, "priority": n} for n, name in enumerate("ac")]
    models.put(models.catalog, catalog={"models": {"m": deployments}})
    models.run(a1="a", b1="b", plain="")
    attempts = models.explain(models.catalog)["attempts"]
    hosts = [(item["deployment"], host["host_id"]) for item in attempts for host in item["hosts"]]
    assert hosts == [("a", models.agent.host_id("a1")), ("c", models.agent.host_id("plain"))]


def test_a_stored_response_stays_on_its_container(models: Models) -> None:
    """Even when the fallback host has it, but never for another deployment's call."""

    def create() -> str:
        return str(json.loads(models.call(models.local, "a", RESPONSES).body)["id"])

    models.run(plain="")
    on_fallback = create()
    models.run(plain="", a1="a", b1="b")
    on_labeled = create()
    assert models.reached("a", RESPONSES, previous_response_id=on_fallback) == {"plain"}
    assert models.reached("a", RESPONSES, previous_response_id=on_labeled) == {"a1"}
    other_model = models.reached("b", RESPONSES, previous_response_id=on_labeled)
    assert other_model == {"response_unavailable"}


def test_a_label_that_no_catalog_uses_is_reported(models: Models) -> None:
    models.run(a1="a", typo="x")
    wait_until(lambda: models.agent.rejections)
    (problem,) = models.agent.rejections
    assert f"no model has the deployment x={models.app}" in problem.message
    models.put(models.catalog, catalog={"models": {"m": [{"id": "x", "app": models.app}]}})
    wait_until(lambda: ["a=" in item.message for item in models.agent.rejections] == [True])
    assert models.reached("m") == {"typo"}
