"""`smartgw host kubernetes` and its client, with a real node, pods and gateway.

Run with `-s` to see the measurements.
"""

import asyncio
import base64
import json
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from smartgw_hosts.containers.kubernetes import client as client_module
from smartgw_hosts.containers.kubernetes.client import SERVICES, ApiError, Client, Resource
from smartgw_hosts.containers.kubernetes.credentials import load_credentials
from smartgw_hosts.containers.kubernetes.mirror import Mirror
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Gateway, seed_file, wait_until
from tests.support.kubernetes.node import NODE_NAME, TIMEOUT, Node, run_node
from tests.support.kubernetes.objects import deployment, namespace, service
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, Server

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]

OUTAGE_SECONDS = 60
LEASES = Resource("coordination.k8s.io/v1", "Lease", "leases")


class Agent(Server):
    """The agent, with a service account that has only the documented permissions."""

    def __init__(self, node: Node, gateway: Gateway) -> None:
        super().__init__()
        rules = {
            "watch": "--verb list,watch --resource services,endpointslices.discovery.k8s.io",
            "report": "--verb create --resource events",
        }
        node.kubectl("create serviceaccount agent")
        for name, rule in rules.items():
            node.kubectl(f"create clusterrole {name} {rule}")
            node.kubectl(
                f"create clusterrolebinding {name} --clusterrole {name} "
                "--serviceaccount default:agent"
            )
        token = node.kubectl("create token agent").strip()
        self._options = {
            "--kubeconfig": node.write_kubeconfig(self.folder / "kubeconfig", {"token": token}),
            "--node": NODE_NAME,
            "--namespace": "prod=qwen",
            "--tenant-namespace": "guest",
            "--tunnel": f"http://127.0.0.1:{gateway.port}",
            "--id": "agent",
            "--key": seed_file(self.folder / "agent.seed", "agent"),
        }

    def command(self) -> list[str]:
        options = [f"{name}={value}" for name, value in self._options.items()]
        return [sys.executable, "-m", "smartgw", "host", "kubernetes", *options]

    def ready(self) -> bool:
        return "a gateway has accepted" in self.log()


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    """A node with a Deployment `api` in two namespaces. The tests run in the node's network."""
    with run_node() as node, node.network.inside():
        for name in ("prod", "staging"):
            labeled = service(name, "api", {"smartgw.app": "api"})
            node.apply(namespace(name), deployment(name, "api"), labeled)
        yield node


@pytest.fixture(scope="module")
def gateway(node: Node) -> Iterator[Gateway]:
    nats = Nats(jetstream=True).start()
    cluster = Cluster(nats=nats)
    try:
        cluster.enroll("agent", ["api*", "qwen"])
        state = {"bucket": "smartgw", "dir": str(nats.folder / "state")}
        yield cluster.gateway({"processes": {"workers": 2, "shutdown_delay": 0}, "state": state})
    finally:
        cluster.stop()
        nats.stop()


@pytest.fixture(scope="module")
def agent(node: Node, gateway: Gateway) -> Iterator[Agent]:
    with Agent(node, gateway) as agent:
        for name in ("prod", "staging"):
            wait_for_pods(gateway, f"api--{name}", pods(node, name, "api"))
        yield agent


def pods(node: Node, namespace: str, name: str) -> set[str]:
    """Wait until a Deployment is rolled out, and return its pods that are not terminating."""
    node.kubectl(f"-n {namespace} rollout status deployment/{name} --timeout {TIMEOUT}s")
    items = node.get(f"-n {namespace} pods --selector app={name}")["items"]
    return {pod["metadata"]["name"] for pod in items if "deletionTimestamp" not in pod["metadata"]}


def request(gateway: Gateway, app: str, model: str = "") -> str:
    """Send a GET, or a POST that names a model. Return the pod that responded, or an error."""
    hostname = f"{app}.{BASE_DOMAIN}"
    if model:
        body = json.dumps({"model": model, "messages": []}).encode()
        header = "Content-Type: application/json"
        response = gateway.request(hostname, "/v1/chat/completions", "POST", header, body=body)
    else:
        response = gateway.request(hostname)
    if response.status != 200:
        return f"error {response.status}: {response.body!r}"
    return str(json.loads(response.body)["pod"])


def wait_for_pods(gateway: Gateway, app: str, names: set[str], model: str = "") -> None:
    """Wait until these pods, and no others, serve a run of requests."""
    outcomes: list[str] = []

    def settled() -> bool:
        outcomes.append(request(gateway, app, model))
        return len(outcomes) >= 20 and set(outcomes[-20:]) == names

    wait_until(settled, description=lambda: Counter(outcomes))


@contextmanager
def load_without_failures(gateway: Gateway, app: str) -> Iterator[None]:
    """Send reads and writes during the block, all of which must succeed."""
    outcomes: list[str] = []
    done = threading.Event()

    def send(model: str) -> None:
        while not done.wait(0.03):
            outcomes.append(request(gateway, app, model))

    with ThreadPoolExecutor() as executor:
        clients = [executor.submit(send, model) for model in ("", "any")]
        try:
            yield
        finally:
            done.set()
        for client in clients:
            client.result()
    print(f"\n{len(outcomes)} requests")
    assert outcomes
    assert [outcome for outcome in outcomes if outcome.startswith("error")] == []


@pytest.mark.parametrize("replicas", [1, 3])
def test_rolling_restarts_fail_no_request(
    node: Node, gateway: Gateway, agent: Agent, replicas: int
) -> None:
    with load_without_failures(gateway, "api--prod"):
        node.apply(deployment("prod", "api", replicas))
        current = pods(node, "prod", "api")
        for number in range(3):
            node.kubectl(f"-n prod set env deployment/api RELEASE={replicas}.{number}")
            previous, current = current, pods(node, "prod", "api")
            assert len(current - previous) == replicas
            wait_for_pods(gateway, "api--prod", current)
    wait_for_pods(gateway, "api--staging", pods(node, "staging", "api"))


def test_each_deployment_of_a_model_gets_its_own_calls(
    node: Node, gateway: Gateway, agent: Agent
) -> None:
    for name in ("stable", "canary"):
        labels = {"smartgw.app": "qwen", "smartgw.deployment": name}
        node.apply(deployment("prod", name), service("prod", name, labels))
        # The same labels in a namespace that was not granted the app must attract no calls.
        node.apply(service("staging", name, labels, pods="api"))
    node.apply(service("prod", "fallback", {"smartgw.app": "qwen"}, pods="api"))
    stable, canary, fallback = (pods(node, "prod", name) for name in ("stable", "canary", "api"))

    def set_weights(verb: str, *deployments: str) -> None:
        api = f"--endpoint=127.0.0.1:{gateway.internal_port}"
        code, output, errors = run(
            "models", verb, "acme", "chat", *deployments, "--callers=anyone", api
        )
        assert code == 0, output + errors

    set_weights("create", "stable=qwen:100", "canary=qwen:0")
    wait_for_pods(gateway, "acme", stable, model="chat")
    set_weights("set", "stable=qwen:0", "canary=qwen:100")
    wait_for_pods(gateway, "acme", canary, model="chat")
    node.kubectl("-n prod delete service canary")
    wait_for_pods(gateway, "acme", fallback, model="chat")
    node.kubectl("-n staging delete service stable canary")


def test_a_wrong_label_is_reported_and_affects_only_its_service(
    node: Node, gateway: Gateway, agent: Agent
) -> None:
    def events(name: str) -> list[str]:
        selector = f"--field-selector involvedObject.name={name},type=Warning"
        # Kubernetes itself sometimes warns about a Service that it has only just created.
        selector += ",reason!=ClusterIPNotAllocated"
        return [event["message"] for event in node.get(f"-n prod events {selector}")["items"]]

    with load_without_failures(gateway, "api--prod"):
        node.apply(
            service("prod", "typo", {"smartgw.app": "api-2", "smartgw.wieght": "5"}, pods="api"),
            service("prod", "forbidden", {"smartgw.app": "billing"}, pods="api"),
        )
        for name, text in (("typo", "did you mean smartgw.weight"), ("forbidden", "billing--prod")):
            wait_until(lambda: text in str(events(name)), description=agent.log)  # noqa: B023
            assert text in agent.log()
            assert request(gateway, "billing--prod").startswith("error")
        wait_until(lambda: "Service prod/typo" in str(gateway.problems()))
        assert "smartgw.wieght" in node.kubectl("-n prod describe service typo").split("Events:")[1]
        node.kubectl("-n prod label service typo smartgw.wieght-")
        wait_for_pods(gateway, "api-2--prod", pods(node, "prod", "api"))
    assert len(events("typo")) == 1
    node.kubectl("-n prod delete service typo forbidden")
    wait_until(lambda: "workload_rejected" not in gateway.problems(), description=gateway.problems)


def test_a_tenants_namespace_cannot_use_labels(node: Node, agent: Agent) -> None:
    node.apply(namespace("guest"), service("guest", "api", {"smartgw.app": "api"}))
    wait_until(
        lambda: "belongs to a tenant" in str(node.get("-n guest events")), description=agent.log
    )
    node.kubectl("-n guest delete service api")


def test_traffic_resumes_after_the_agent_is_killed(
    node: Node, gateway: Gateway, agent: Agent
) -> None:
    agent.kill()
    wait_until(lambda: request(gateway, "api--prod").startswith("error"))
    agent.start()
    wait_for_pods(gateway, "api--prod", pods(node, "prod", "api"))


def test_the_client_pages_patches_and_mirrors_any_resource(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_module, "_PAGE_SIZE", 2)
    monkeypatch.setattr(client_module, "_WATCH_SECONDS", (1, 1))
    user = {
        "client-certificate": str(node.folder / "admin.crt"),
        "client-key-data": base64.b64encode((node.folder / "admin.key").read_bytes()).decode(),
    }
    credentials = load_credentials(node.write_kubeconfig(tmp_path / "kubeconfig", user))

    async def check(client: Client) -> None:
        changed = asyncio.Event()
        mirror = Mirror(
            LEASES,
            parse=lambda lease: lease["spec"].get("holderIdentity", ""),
            on_change=changed.set,
            query={"fieldSelector": "metadata.namespace=prod"},
        )

        async def expect(**holders: str) -> None:
            while mirror.objects != {("prod", name): value for name, value in holders.items()}:
                await changed.wait()
                changed.clear()

        for name in "abc":
            body = {"metadata": {"name": name}, "spec": {}}
            lease = await client.request("POST", LEASES.path("prod"), body)
        running = asyncio.create_task(mirror.run(client))
        await expect(a="", b="", c="")
        version = lease["metadata"]["resourceVersion"]
        # Outlast the mirror's first watch, so that it must resume.
        async for _ in client.watch(LEASES.path("staging"), {}, version=version):
            pass
        claim = {"metadata": {"resourceVersion": version}, "spec": {"holderIdentity": "me"}}
        await client.patch(LEASES.path("prod", "c"), claim)
        with pytest.raises(ApiError) as conflict:
            await client.patch(LEASES.path("prod", "c"), claim)
        assert conflict.value.status == 409
        await client.request("DELETE", LEASES.path("prod", "a"))
        await expect(b="", c="me")
        await cancel_and_wait(running)

        path = SERVICES.path("prod", "api")
        condition = {"type": "Seen", "status": "True", "reason": "Test", "message": ""}
        status = {"conditions": [{**condition, "lastTransitionTime": "2026-01-01T00:00:00Z"}]}
        updated = await client.patch(f"{path}/status", {"status": status})
        assert updated["status"]["conditions"] == status["conditions"]
        for _ in range(2):
            await client.warn(SERVICES, updated["metadata"], reason="Repeated", message="once")

    async def main() -> None:
        async with Client(credentials) as client, asyncio.timeout(WAIT_TIMEOUT):
            await check(client)

    asyncio.run(main())
    assert len(node.get("-n prod events --field-selector reason=Repeated")["items"]) == 1


def test_an_api_server_outage_fails_no_request_and_hides_no_deletion(
    node: Node, gateway: Gateway, agent: Agent
) -> None:
    names = pods(node, "prod", "api")
    node.apply(service("prod", "doomed", {"smartgw.app": "api-doomed"}, pods="api"))
    wait_for_pods(gateway, "api-doomed--prod", names)
    with load_without_failures(gateway, "api--prod"):
        node.kill_api_server()
        assert node.run("etcdctl", "del", "/registry/services/specs/prod/doomed").strip() == "1"
        time.sleep(OUTAGE_SECONDS)
        assert "keeping the last known state" in agent.log()
        assert request(gateway, "api-doomed--prod") in names
        node.start_api_server()
        wait_until(lambda: "listed Kubernetes services again" in agent.log())
        wait_until(lambda: request(gateway, "api-doomed--prod").startswith("error"))
    wait_for_pods(gateway, "api--prod", names)
