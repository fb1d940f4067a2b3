"""Two Helm releases on two real nodes form one installation.

Both clusters use the same pod addresses and pod names, so only load balancers lead from one to the
other. Each has two gateways, so neither has a quorum alone. The tests run in order.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes.chart import CHART, DOMAIN, GATEWAYS, Release, prepare_release
from tests.support.kubernetes.node import TIMEOUT
from tests.support.kubernetes.objects import deployment, namespace, service
from tests.support.machines.networks import Network
from tests.support.release.image import IMAGE

pytestmark = [pytest.mark.external, pytest.mark.timeout(1200)]

REPLICAS = 2
APP = f"shop--prod.{DOMAIN}"
SITE = "shop.example.test"
NODES = {"main": "10.18.0.1", "west": "10.18.0.2"}
LOAD_BALANCERS = {"main": "198.51.100", "west": "203.0.113"}
COMMON_VALUES = (
    f"domain={DOMAIN}",
    f"image={IMAGE}",
    f"replicas={REPLICAS}",
    "resources.requests.cpu=10m",
    "settings.processes.workers=1",
    "settings.processes.shutdown_delay=1",
    "service.type=ClusterIP",
    "controller.enabled=true",
    "controller.replicas=1",
)


class Cluster(Release):
    """A cluster with an app whose pods are named after the cluster."""

    def __init__(self, release: Release, name: str, network: Network) -> None:
        super().__init__(release.node)
        self.name = name
        (self._other,) = set(NODES) - {name}
        node = self.node
        network.connect(node.network, NODES[name])
        route = f"ip route add {LOAD_BALANCERS[self._other]}.0/24 via {NODES[self._other]}"
        node.run("sh", "-c", f"{route} && iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE")
        labeled = service("prod", "shop", {"smartgw.app": "shop"}, pods=name)
        node.apply(namespace("prod"), deployment("prod", name), labeled)
        node.kubectl(f"-n prod create ingress shop --class smartgw --rule {SITE}/*=shop:80")

    def install(self, *values: str) -> None:
        options = [f"--set={value}" for value in (*COMMON_VALUES, *values)]
        self.helm("upgrade", "--install", "gw", CHART, *options)

    def enable_multicluster(self, *values: str) -> None:
        # This also keeps the pods away from their own cluster's load balancers.
        sources = f"multicluster.service.loadBalancerSourceRanges={{{NODES[self._other]}/32}}"
        self.install("multicluster.enabled=true", sources, *values)

    def provide_load_balancers(self, first: int) -> None:
        """Assign addresses, which kube-proxy forwards, and wait until the gateways report them."""
        addresses = [f"{LOAD_BALANCERS[self.name]}.{first + index}" for index in range(REPLICAS)]
        for index, address in enumerate(addresses):
            status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}})
            self.node.kubectl(f"patch service gw-{index} --subresource status -p '{status}'")
        for address in addresses:
            self.wait_for_output("kubectl exec gw-0 -- smartgw gateways", address)

    def wait_for_output(self, command: str, expected: str) -> None:
        def output() -> str:
            return self.node.run("sh", "-c", f"{command} 2>&1; sleep 1")

        wait_until(
            lambda: expected in output(),
            timeout=2 * TIMEOUT,
            description=lambda: f"{command}: {output()}\n{self.status()}\n{self.logs()}",
        )

    def expect(self, method: str, hostname: str, expected: str) -> None:
        """Wait until each gateway's response contains a text."""
        for pod in self.pods(GATEWAYS):
            scheme = "https" if hostname == APP else "http"
            options = f"-sik -m 10 -X {method} --connect-to ::{pod['status']['podIP']}:"
            self.wait_for_output(f"curl {options} {scheme}://{hostname}/", expected)


@contextmanager
def partitioned(cluster: Cluster) -> Iterator[None]:
    rule = ("PREROUTING", "-t", "mangle", "-i", "eth0", "-j", "DROP")
    cluster.node.run("iptables", "-A", *rule)
    try:
        yield
    finally:
        cluster.node.run("iptables", "-D", *rule)


@pytest.fixture(scope="module")
def network() -> Network:
    return Network()


@pytest.fixture(scope="module")
def main(network: Network) -> Iterator[Cluster]:
    """A release that was serving apps before anyone planned a second cluster."""
    with prepare_release() as release:
        cluster = Cluster(release, "main", network)
        cluster.install()
        cluster.deploy()
        cluster.expect("GET", APP, '"pod": "main-')
        cluster.enable_multicluster()
        cluster.provide_load_balancers(10)
        yield cluster


@pytest.fixture(scope="module")
def west(network: Network, main: Cluster) -> Iterator[Cluster]:
    with prepare_release() as release:
        cluster = Cluster(release, "west", network)
        (cluster.node.folder / "token").write_text(main.smartgw("invite gateway"))
        cluster.node.kubectl("create secret generic join --from-file token")
        cluster.enable_multicluster("settings.cluster=west", "multicluster.tokenSecret=join")
        cluster.provide_load_balancers(10)
        cluster.wait_for_machines(2 * REPLICAS)
        cluster.node.kubectl("delete secret join")
        yield cluster


def test_apps_keep_their_owner_and_ingresses_use_local_pods(main: Cluster, west: Cluster) -> None:
    for cluster in (main, west):
        cluster.expect("POST", APP, '"pod": "main-')
        cluster.expect("POST", SITE, f'"pod": "{cluster.name}-')


def test_reads_fail_over_to_the_other_release(main: Cluster, west: Cluster) -> None:
    main.node.kubectl("-n prod scale deployment main --replicas 0")
    for cluster in (main, west):
        cluster.expect("GET", APP, '"pod": "west-')
        cluster.expect("POST", APP, " 503 ")
        cluster.expect("POST", SITE, '"pod": "west-')
    main.node.kubectl("-n prod scale deployment main --replicas 1")
    west.expect("GET", APP, '"pod": "main-')


def test_each_cluster_serves_without_the_other(main: Cluster, west: Cluster) -> None:
    """Even gateways and app pods that start without a quorum serve traffic."""
    with partitioned(main):
        west.wait_for_output("kubectl exec gw-0 -- smartgw status", "Changes are blocked")
        west.node.kubectl("-n prod delete pods --all")
        west.node.kubectl("delete pod gw-1")
        for cluster in (main, west):
            cluster.node.kubectl(f"rollout status statefulset/gw --timeout {TIMEOUT}s")
            cluster.expect("GET", APP, f'"pod": "{cluster.name}-')
            cluster.expect("POST", SITE, f'"pod": "{cluster.name}-')
        main.expect("POST", APP, '"pod": "main-')
    west.wait_for_machines(2 * REPLICAS)


def test_gateways_follow_new_load_balancers(main: Cluster, west: Cluster) -> None:
    main.provide_load_balancers(20)
    west.restart_gateways()  # established connections would keep working
    west.wait_for_machines(2 * REPLICAS)
    west.expect("POST", APP, '"pod": "main-')


def test_a_running_release_cannot_join_another_installation(main: Cluster) -> None:
    with pytest.raises(AssertionError, match="already belongs to an installation"):
        main.enable_multicluster("settings.cluster=main", "multicluster.tokenSecret=join")


def test_the_first_release_can_be_retired(main: Cluster, west: Cluster) -> None:
    # The move is rejected until the agent has reconnected to the restarted gateways.
    move = "kubectl exec gw-0 -- smartgw apps move shop--prod --to west"
    west.wait_for_output(move, "now owned by west")
    for index in reversed(range(REPLICAS)):
        main.node.kubectl(f"scale statefulset gw --replicas {index}")
        main.node.kubectl(f"wait --for delete pod/gw-{index} --timeout {TIMEOUT}s")
        west.smartgw(f"gateways remove gw-{index} --force --yes")
    west.wait_for_machines(REPLICAS)
    west.expect("POST", APP, '"pod": "west-')
