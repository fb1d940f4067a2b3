"""The Helm chart on a real node, with the image built from this checkout (contract 18.45 to 18.47).

The tests share one release and run in order.
"""

import base64
import http.client
import json
import socket
import ssl
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import pytest

from smartgw_hosts.joining.token import JoinToken
from tests.support.gateway import wait_until
from tests.support.image import IMAGE, image_archive
from tests.support.kubernetes.node import DNS_ADDRESS, NODE_NAME, TIMEOUT, Node, run_node
from tests.support.kubernetes.objects import deployment, namespace, service
from tests.support.paths import REPO
from tests.support.servers import find_binary

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

DOMAIN = "apps.test"
GATEWAYS = "--selector app.kubernetes.io/name=smartgw"

AGENTS = "--selector app.kubernetes.io/name=smartgw-agent"
CHART = str(REPO / "infra/helm")
COREFILE = f""". {{
    bind {DNS_ADDRESS}
    kubernetes cluster.local {{
        kubeconfig kubeconfig test
    }}
}}
"""
# These options keep kube-proxy from changing sysctls, some of which apply to the whole machine.
KUBE_PROXY = f"""kube-proxy --kubeconfig kubeconfig --hostname-override {NODE_NAME}
--iptables-localhost-nodeports=false --conntrack-max-per-core=0 --oom-score-adj=0
--conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0"""


class Release:
    """The release `gw` in the namespace `default`."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._tls = ssl.create_default_context()

    def helm(self, *arguments: str) -> str:
        return self.node.run(find_binary("helm"), *arguments)

    def deploy(self, *values: str) -> None:
        """Install or upgrade the release, and wait until all its pods are current and ready."""
        values = (f"domain={DOMAIN}", f"image={IMAGE}", "resources.requests.cpu=10m", *values)
        options = [f"--set={value}" for value in values]
        self.helm("upgrade", "--install", "--reuse-values", "gw", CHART, *options)
        for workload in ("statefulset/gw", "daemonset/gw-agent"):
            self.node.kubectl(f"rollout status {workload} --timeout {TIMEOUT}s")

    def smartgw(self, line: str) -> str:
        return self.node.kubectl(f"exec gw-0 -- smartgw {line}")

    def status(self) -> str:
        """Return the output of `smartgw status`, which fails while it reports a problem."""
        return self.node.run("sh", "-c", "kubectl exec gw-0 -- smartgw status 2>&1 || true")

    def logs(self) -> str:
        selector = "--selector app.kubernetes.io/instance=gw"
        return self.node.run("sh", "-c", f"kubectl logs {selector} --prefix --tail 30 2>&1 || true")

    def trust_built_in_ca(self) -> None:
        self._tls = ssl.create_default_context(cadata=self.smartgw("certs root"))

    def pods(self, selector: str) -> list[Any]:
        return list(self.node.get(f"pods {selector}")["items"])

    def fetch(self, app: str, address: str) -> str:
        """Return the pod that answers an HTTPS request, or an empty string if none does."""
        hostname = f"{app}.{DOMAIN}"
        with suppress(OSError), closing(http.client.HTTPConnection(hostname)) as connection:
            with self.node.network.inside():
                connection.sock = socket.create_connection((address, 443), timeout=10)
            connection.sock = self._tls.wrap_socket(connection.sock, server_hostname=hostname)
            connection.request("GET", "/")
            response = connection.getresponse()
            if response.status == 200:
                return str(json.load(response)["pod"])
        return ""

    def wait_until_served(self, app: str) -> None:
        """Wait until the chart's Service and each individual gateway serve an app."""
        addresses = [self.node.get("service gw")["spec"]["clusterIP"]]
        addresses += [pod["status"]["podIP"] for pod in self.pods(GATEWAYS)]
        wait_until(
            lambda: all(self.fetch(app, address).startswith("shop-") for address in addresses),
            timeout=TIMEOUT,
            description=self.logs,
        )

    def wait_for_machines(self, count: int) -> None:
        """Wait until the installation has this many machines, and accepts a change."""

        def is_healthy() -> bool:
            with suppress(AssertionError):
                self.smartgw("apps set probe")
                return f"{count} of {count} up" in self.status()
            return False

        wait_until(is_healthy, timeout=TIMEOUT, description=self.status)


def volume(number: int) -> dict[str, Any]:
    """Return a volume like those of a local provisioner, whose root anybody can write to."""
    spec = {
        "capacity": {"storage": "5Gi"},
        "accessModes": ["ReadWriteOnce"],
        "hostPath": {"path": f"/var/lib/volumes/{number}"},
    }
    metadata = {"name": f"volume-{number}"}
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}


@pytest.fixture(scope="module")
def release() -> Iterator[Release]:
    for program in ("helm", "coredns", "iptables"):
        find_binary(program)
    with run_node() as node:
        node.import_image(image_archive())
        (node.folder / "Corefile").write_text(COREFILE)
        node.run("ip", "address", "add", f"{DNS_ADDRESS}/32", "dev", "lo")
        node.run("ip", "route", "add", "10.96.0.0/16", "dev", "cni0")
        node.start_daemon(find_binary("coredns"))
        node.start_daemon(KUBE_PROXY)
        for number in range(3):
            node.run("install", "-d", "-m", "777", f"/var/lib/volumes/{number}")
        node.apply(*map(volume, range(3)))
        labeled = service("prod", "shop", {"smartgw.app": "shop"})
        node.apply(namespace("prod"), deployment("prod", "shop"), labeled)
        node.kubectl("label namespace default pod-security.kubernetes.io/enforce=restricted")
        release = Release(node)
        release.deploy()
        release.trust_built_in_ca()
        yield release


def test_one_command_serves_a_labeled_service_over_https(release: Release) -> None:
    release.wait_until_served("shop--prod")
    for pod in release.pods("--selector app.kubernetes.io/instance=gw"):
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0
    assert "smartgw-join:" not in release.helm("get", "all", "gw")


def test_service_accounts_cannot_read_other_secrets(release: Release) -> None:
    for account, secret in (("gw-agent", "gw-gateway"), ("gw", "sh.helm.release.v1.gw.v1")):
        with pytest.raises(AssertionError, match="Forbidden"):
            release.node.kubectl(
                f"get secret {secret} --as system:serviceaccount:default:{account}"
            )


@pytest.mark.parametrize("value", ["domain=other.test", "settings.cluster=other"])
def test_an_upgrade_that_would_stop_the_gateways_is_rejected(release: Release, value: str) -> None:
    with pytest.raises(AssertionError, match="of an installation cannot be changed"):
        release.helm("upgrade", "gw", CHART, "--reuse-values", f"--set={value}")


def test_an_upgrade_adds_gateways_and_grants(release: Release) -> None:
    release.deploy("replicas=3", "agent.namespaces.prod={shop}")
    release.wait_for_machines(3)
    release.wait_until_served("shop")
    assert not release.node.get("secret gw-gateway")["data"]["token"]


def test_replacing_gateways_and_agents_fails_no_request(release: Release) -> None:
    address = release.node.get("service gw")["spec"]["clusterIP"]
    before = {pod["metadata"]["uid"] for pod in release.pods("")}
    values = ("settings.processes.shutdown_delay=3", "agent.resources.requests.cpu=10m")
    served: Counter[bool] = Counter()
    with ThreadPoolExecutor() as pool:
        upgrade = pool.submit(release.deploy, *values)
        while not wait([upgrade], timeout=0.1).done:
            served[bool(release.fetch("shop", address))] += 1
        upgrade.result()
    print(f"{served[True]} requests were served during the upgrade")
    assert list(served) == [True], served
    wait_until(lambda: before.isdisjoint(pod["metadata"]["uid"] for pod in release.pods("")))


def test_the_installation_survives_new_addresses_for_all_gateways(release: Release) -> None:
    before = {pod["status"]["podIP"] for pod in release.pods(GATEWAYS)}
    release.node.kubectl(f"delete pods {GATEWAYS}")
    release.wait_for_machines(3)
    assert before.isdisjoint(pod["status"]["podIP"] for pod in release.pods(GATEWAYS))
    release.wait_until_served("shop")


def test_agents_that_cannot_connect_do_not_replace_working_agents(release: Release) -> None:
    stored = release.node.get("secret gw-agent")["data"]["token"]
    token = JoinToken.parse(base64.b64decode(stored).decode())
    wrong = replace(token, secret="join-unknown.c2VjcmV0").encode()
    release.node.kubectl(f"create secret generic wrong --from-literal token={wrong}")
    release.helm("upgrade", "gw", CHART, "--reuse-values", "--set=agent.tokenSecret=wrong")
    wait_until(lambda: "not_enrolled" in release.logs(), timeout=TIMEOUT, description=release.logs)
    ready = [pod["status"]["containerStatuses"][0]["ready"] for pod in release.pods(AGENTS)]
    assert sorted(ready) == [False, True]
    release.helm("rollback", "gw")
    release.node.kubectl("delete secret wrong")
    release.wait_until_served("shop")


def test_agents_follow_a_replaced_token(release: Release) -> None:
    """The kubelet updates the token's file, and the running agent joins again."""
    (token,) = json.loads(release.smartgw("join-tokens list --json"))["tokens"]
    release.smartgw(f"join-tokens delete {token['token_id']}")
    wait_until(lambda: "contains a new token" in release.logs(), timeout=TIMEOUT)
    release.wait_until_served("shop")


def test_a_gateway_can_be_removed(release: Release) -> None:
    release.deploy("replicas=2")
    wait_until(lambda: len(release.pods(GATEWAYS)) == 2, timeout=TIMEOUT)
    wait_until(lambda: "down: gw-2" in release.status(), timeout=TIMEOUT)
    release.smartgw("remove gw-2")
    release.wait_for_machines(2)
    release.wait_until_served("shop")


def test_a_new_release_continues_with_the_volumes(release: Release) -> None:
    """The Secrets are deleted with the release, but the apps and the built-in CA remain."""
    release.helm("uninstall", "gw")
    wait_until(lambda: not release.pods(""), timeout=TIMEOUT)
    assert not release.node.get("secrets")["items"]
    release.deploy("replicas=2")
    release.wait_until_served("shop--prod")
    assert "probe" in release.smartgw("apps")
