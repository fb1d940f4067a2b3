"""A release that serves only Ingresses, on a real node.

The tests share one release and run in order.
"""

import http.client
import json
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event

import pytest

from smartgw_hosts.joining.token import JoinToken
from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes.chart import DOMAIN, GATEWAYS, Release, prepare_release
from tests.support.kubernetes.node import TIMEOUT
from tests.support.kubernetes.objects import deployment, namespace, service

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]

HOSTNAME = "shop.example.test"


@pytest.fixture(scope="module")
def release() -> Iterator[Release]:
    with prepare_release() as release:
        labeled = service("prod", "shop", {"smartgw.app": "shop"})
        release.node.apply(namespace("prod"), deployment("prod", "shop", 2), labeled)
        release.deploy(
            "domain=",
            "replicas=3",
            "controller.enabled=true",
            "controller.replicas=1",
            "podSecurityContext.runAsUser=20002",
            "settings.processes.workers=1",
        )
        serve(release, HOSTNAME)
        yield release


def status_of(address: str, hostname: str, method: str = "GET", path: str = "/") -> str:
    """Return the status of a response, or the error. Call this inside the node's network."""
    try:
        with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
            connection.request(method, path, headers={"Host": hostname})
            response = connection.getresponse()
            body = response.read()
    except (OSError, http.client.HTTPException) as error:
        return repr(error)
    return "200" if response.status == 200 else f"{response.status} {body[:200]!r}"


def serve(release: Release, hostname: str) -> None:
    """Create an Ingress, and wait until every gateway serves it."""
    rule = f"--rule {hostname}/*=shop:80"
    release.node.kubectl(f"-n prod create ingress {hostname} --class smartgw {rule}")
    addresses = [pod["status"]["podIP"] for pod in release.pods(GATEWAYS)]

    def statuses() -> set[str]:
        with release.node.network.inside():
            return {status_of(address, hostname) for address in addresses}

    wait_until(
        lambda: statuses() == {"200"},
        timeout=TIMEOUT,
        description=lambda: f"{statuses()}\n{release.logs()}",
    )


def test_the_missing_domain_is_not_a_problem(release: Release) -> None:
    release.wait_for_machines(3)
    status = release.status()
    assert "localhost" not in status, status
    assert "DOMAIN" not in release.helm("get", "notes", "gw")


def test_the_service_monitors_targets_serve_metrics(release: Release) -> None:
    slices = release.node.get("endpointslices -l kubernetes.io/service-name=gw-gateways")["items"]
    (port,) = (port["port"] for port in slices[0]["ports"] if port["name"] == "internal")
    targets = [f"{endpoint['addresses'][0]}:{port}" for endpoint in slices[0]["endpoints"]]
    with release.node.network.inside():
        assert [status_of(target, target, path="/metrics") for target in targets] == ["200"] * 3


def test_a_gateway_that_no_agent_reaches_forwards_to_a_sibling(release: Release) -> None:
    node = release.node
    gateway = release.pods(GATEWAYS)[0]["status"]["podIP"]
    (agent,) = release.pods("--selector app.kubernetes.io/name=smartgw-agent")
    in_every_pod = ("ip", "-all", "netns", "exec")
    rule = ("from", gateway, "to", agent["status"]["podIP"], "blackhole")
    node.run(*in_every_pod, "ip", "rule", "add", *rule)
    try:
        assert "blackhole" in node.run(*in_every_pod, "ip", "rule")
        with node.network.inside():
            wait_until(
                lambda: status_of(gateway, HOSTNAME) == "200",
                timeout=45,
                description=lambda: status_of(gateway, HOSTNAME),
            )
    finally:
        node.run(*in_every_pod, "ip", "rule", "delete", *rule)
    with node.network.inside():
        wait_until(lambda: status_of(gateway, HOSTNAME, "POST") == "200", timeout=TIMEOUT)


def test_a_rolling_restart_of_everything_fails_no_request(release: Release) -> None:
    node = release.node
    address = node.get("service gw")["spec"]["clusterIP"]
    workloads = ("statefulset/gw", "daemonset/gw-agent", "-n prod deployment/shop")
    done = Event()

    def send_requests(method: str) -> Counter[str]:
        statuses: Counter[str] = Counter()
        with node.network.inside():
            while not done.wait(0.05):
                statuses[f"{method} {status_of(address, HOSTNAME, method)}"] += 1
        return statuses

    def pod_ids() -> set[str]:
        pods = release.pods("-A --selector app.kubernetes.io/name!=smartgw-controller")
        return {pod["metadata"]["uid"] for pod in pods}

    before = pod_ids()
    with ThreadPoolExecutor() as pool:
        clients = pool.map(send_requests, ("GET", "POST"))
        try:
            for workload in workloads:
                node.kubectl(f"rollout restart {workload}")
            wait_until(lambda: before.isdisjoint(pod_ids()), timeout=3 * TIMEOUT)
            for workload in workloads:
                node.kubectl(f"rollout status {workload} --timeout {TIMEOUT}s")
        finally:
            done.set()
    statuses = sum(clients, Counter[str]())
    print(statuses)
    assert statuses.keys() == {"GET 200", "POST 200"}, release.logs()


def test_a_domain_can_be_added_and_used_by_ingresses(release: Release) -> None:
    with pytest.raises(AssertionError, match="Choose an unused domain"):
        release.deploy("domain=example.test")
    release.deploy(f"domain={DOMAIN}")
    release.trust_built_in_ca()
    release.wait_until_served("shop--prod")
    serve(release, DOMAIN)
    serve(release, f"www.{DOMAIN}")
    token = json.loads(release.smartgw("invite host --app wiki --json"))["join"]
    assert f"api.{DOMAIN}" in JoinToken.parse(token).urls[0]
