"""Installs the Helm chart on a real node, with the image built from this checkout."""

import http.client
import json
import shutil
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes.node import (
    DNS_ADDRESS,
    NODE_NAME,
    TIMEOUT,
    Node,
    run_node,
)
from tests.support.paths import REPO
from tests.support.processes.downloads import conda_program
from tests.support.processes.servers import find_binary
from tests.support.processes.system_packages import PACKAGES
from tests.support.release.image import IMAGE, image_archive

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


def helm_program() -> str:
    """Return the path of Helm, which is downloaded unless it is installed."""
    return shutil.which("helm") or str(conda_program("helm", PACKAGES["helm"].requirement))


class Release:
    """The release `gw` in the namespace `default`."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._tls = ssl.create_default_context()

    def helm(self, *arguments: str) -> str:
        return self.node.run(helm_program(), *arguments)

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

    def restart_gateways(self) -> None:
        """Delete all gateway pods at once, and wait until they are gone."""

        def pod_ids() -> set[str]:
            return {pod["metadata"]["uid"] for pod in self.pods(GATEWAYS)}

        old = pod_ids()
        # kubectl's own wait can mistake a new pod for the old one (kubernetes#135562).
        self.node.kubectl(f"delete pods {GATEWAYS} --wait=false")
        wait_until(lambda: old.isdisjoint(pod_ids()), timeout=TIMEOUT, description=self.logs)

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
                self.smartgw(f"apps create probe-{time.time_ns()}")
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


@contextmanager
def prepare_release(corefile: str = COREFILE) -> Iterator[Release]:
    """Run a node with DNS, Services and volumes, and yield the release without installing it."""
    find_binary("iptables")
    coredns = shutil.which("coredns") or str(
        conda_program("coredns", PACKAGES["coredns"].requirement)
    )
    with run_node() as node:
        node.import_image(image_archive())
        (node.folder / "Corefile").write_text(corefile)
        node.run("ip", "address", "add", f"{DNS_ADDRESS}/32", "dev", "lo")
        node.run("ip", "route", "add", "10.96.0.0/16", "dev", "cni0")
        node.start_daemon(coredns)
        node.start_daemon(KUBE_PROXY)
        for number in range(3):
            node.run("install", "-d", "-m", "777", f"/var/lib/volumes/{number}")
        node.apply(*map(volume, range(3)))
        node.kubectl("label namespace default pod-security.kubernetes.io/enforce=restricted")
        yield Release(node)
