"""Surrounds a node with what the guides expect: images, a load balancer, DNS and an ACME CA."""

import json
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.certs.pebble import Pebble
from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import Command, Guide
from tests.support.kubernetes.chart import COREFILE, helm_program, prepare_release
from tests.support.kubernetes.node import BUSYBOX_IMAGE, DNS_ADDRESS, NODE_ADDRESS, TIMEOUT, Node
from tests.support.paths import REPO
from tests.support.release.image import IMAGE

LOAD_BALANCER = "203.0.113.10"

_CA_HOSTNAME = "ca.example.com"
_IMAGES = {
    IMAGE: "registry.example.com/smartgw:0.3.0",
    BUSYBOX_IMAGE: "docker.io/library/busybox:1.37",
}
_PUBLIC_DNS = f"""com {{
    bind {DNS_ADDRESS} 127.0.0.1
    file com.zone {{
        reload 1s
    }}
}}
"""
_DIAGNOSTICS = """kubectl get pods,pvc,events --all-namespaces
kubectl -n smartgw logs --selector app.kubernetes.io/instance --prefix --tail 50 --ignore-errors
true"""


class Cloud:
    """A Kubernetes cluster, and a shell in a clone. Create it with `run_cloud`."""

    def __init__(self, node: Node, pebble: Pebble) -> None:
        self.node = node
        self._pebble = pebble
        self._records: list[str] = []

    def add_record(self, name: str, address: str) -> None:
        """Add an A record, as an operator would at a DNS provider."""
        self._records.append(f"{name}. 1 A {address}\n")
        soa = f"com. 1 SOA ns.com. root.com. {len(self._records)} 60 60 60 1\n"
        (self.node.folder / "com.zone").write_text(soa + "".join(self._records))

    def trust(self, root: bytes) -> None:
        """Make curl trust a root certificate."""
        with (self.node.folder / "trust.pem").open("ab") as file:
            file.write(root)

    def save(self, guide: Guide, name: str) -> None:
        (self.node.folder / name).write_text(guide.file(name))

    def type(self, line: str) -> str:
        """Run a shell command that must succeed, and return its output."""
        path = f"{Path(sys.executable).parent}:{Path(helm_program()).parent}:$PATH"
        return self.node.run("sh", "-c", f"export PATH={path} CURL_CA_BUNDLE=trust.pem; {line}")

    def run(self, command: Command) -> str:
        return self.type(command.line)

    def repeat(self, command: Command, expected: str) -> str:
        """Repeat a command until it prints the expected text, and return that output."""
        output = ""

        def printed() -> bool:
            nonlocal output
            output = self.type(f"{command.line} 2>&1; sleep 1")
            return expected in output

        wait_until(printed, timeout=TIMEOUT, description=lambda: f"{command.line}: {output}")
        return output

    def install(self, command: Command, *values: str, service: str = "smartgw") -> None:
        """Run a Helm command with Pebble in place of Let's Encrypt, and provide a load balancer."""
        values += (
            "files=pebble",
            "settings.acme.tls_ca=@/files/ca.pem",
            f"settings.acme.directories={{{self._pebble.directory}}}",
            f"settings.domains.private_networks={{{LOAD_BALANCER}/32}}",
        )
        self.type(f"{command.line} {shlex.join(f'--set={value}' for value in values)}")
        self.node.kubectl(f"-n smartgw create configmap pebble --from-file {self._pebble.ca_file}")
        self.repeat(Command("kubectl -n smartgw get service -o name", machine=""), f"/{service}\n")
        # kube-proxy forwards the address in a Service's status to the Service's pods.
        status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": LOAD_BALANCER}]}}})
        self.node.kubectl(f"-n smartgw patch service {service} --subresource status -p '{status}'")


@contextmanager
def run_cloud() -> Iterator[Cloud]:
    with prepare_release(COREFILE + _PUBLIC_DNS) as release:
        node = release.node
        (node.folder / "infra").symlink_to(REPO / "infra")
        for image, name in _IMAGES.items():
            node.run("ctr", "--namespace=k8s.io", "images", "tag", image, name)
        node.run("ip", "route", "add", LOAD_BALANCER, "dev", "cni0")
        (node.folder / "resolv.conf").write_text(f"nameserver {DNS_ADDRESS}\n")
        node.run("mount", "--bind", "resolv.conf", "/etc/resolv.conf")
        with node.network.inside(), Pebble(dns_port=53, hostname=_CA_HOSTNAME) as pebble:
            cloud = Cloud(node, pebble)
            cloud.add_record(_CA_HOSTNAME, NODE_ADDRESS)
            cloud.trust(pebble.root())
            try:
                yield cloud
            except Exception:
                print(cloud.type(_DIAGNOSTICS))
                raise
