""" "Several clusters" in docs/kubernetes/ingress.md, with two machines and two API servers.

There are no nodes. The chart's pods run as processes with the rendered arguments, volumes and
service accounts, and each cluster's application is a process that an EndpointSlice points to.
"""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.clients.raw_http import Downstream, InvalidResponse
from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes import echo
from tests.support.kubernetes.api import Api, Object, path_of
from tests.support.kubernetes.chart import CHART, helm_program
from tests.support.kubernetes.control_plane import ApiServer, Etcd
from tests.support.kubernetes.node import NODE_NAME, kubernetes_folder
from tests.support.kubernetes.objects import namespace, service
from tests.support.kubernetes.stack import crd_folder, install_crds
from tests.support.machines.installation import InstalledMachine
from tests.support.machines.internet import can_create_namespaces
from tests.support.machines.networks import Machine
from tests.support.paths import REPO
from tests.support.processes.servers import Server
from tests.support.project.markdown import blocks

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]

DOMAIN = "apps.localhost"
HOSTNAME = "shop.example.test"
ADDRESSES = {"east": "10.1.0.1", "west": "10.2.0.1"}
"""The address of each Kubernetes cluster's API server and application."""
VALUES = {
    "gateways.enabled": "false",
    "agent.tokenSecret": "smartgw-agent",
    "controller.enabled": "true",
    "controller.name": "east",
    "controller.endpoint": f"https://api.{DOMAIN}",
    "controller.tokenSecret": "smartgw-controller",
    "controller.addresses": "{203.0.113.11,gw.example.test}",
    "controller.caConfigMap": "smartgw-ca",
}


def render(values: Mapping[str, str], *, file: str = "") -> list[Object]:
    """Render the chart with `--set` values and the content of a values file."""
    command = [helm_program(), "template", "smartgw", CHART, "--namespace=smartgw"]
    command.append("--api-versions=gateway.networking.k8s.io/v1/GatewayClass")
    command += [f"--set={name}={value}" for name, value in values.items()]
    command.append("--values=-")
    result = subprocess.run(command, input=file, capture_output=True, text=True, check=False)
    if result.returncode:
        raise ValueError(result.stderr)
    return [item for item in yaml.safe_load_all(result.stdout) if item]


class Pod(Server):
    """A workload's container. `contents` has the file in each Secret and ConfigMap, by name."""

    def __init__(
        self, workload: Object, server: ApiServer, api: Api, contents: Mapping[str, str]
    ) -> None:
        super().__init__()
        spec = workload["spec"]["template"]["spec"]
        self._container = spec["containers"][0]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in self._container["volumeMounts"]:
            folder = Path(self._local(mount["mountPath"]))
            folder.mkdir()
            volume = volumes[mount["name"]]
            if source := volume.get("secret") or volume.get("configMap"):
                file = folder / source["items"][0]["path"]
                file.write_text(contents[source.get("secretName") or source["name"]])
        account = path_of("ServiceAccount", "smartgw", spec["serviceAccountName"])
        token = api.request("POST", f"{account}/token", {"spec": {}})[1]["status"]["token"]
        self._kubeconfig = server.write_kubeconfig(self.folder / "kubeconfig", token)

    def _local(self, text: str) -> str:
        """Move an absolute path, or an assignment of one, into this process's folder."""
        name, equals, value = text.rpartition("=")
        return f"{name}{equals}{self.folder}{value}" if value.startswith("/") else text

    def command(self) -> list[str]:
        variables = [item for item in self._container.get("env", ()) if "value" in item]
        words = [f"{item['name']}={item['value']}" for item in variables]
        arguments = [word.replace("$(NODE_NAME)", NODE_NAME) for word in self._container["args"]]
        return [
            *("env", f"KUBECONFIG={self._kubeconfig}", *map(self._local, words)),
            *(sys.executable, "-m", "smartgw", *map(self._local, arguments)),
        ]

    def ready(self) -> bool:
        return (self.folder / "state" / "ready").exists()


class Application(Server):
    def __init__(self, name: str) -> None:
        super().__init__()
        self._name = name

    def command(self) -> list[str]:
        return [sys.executable, echo.__file__, self._name, str(self.port)]

    def ready(self) -> bool:
        return answer(self.port) == self._name


@dataclass(frozen=True)
class Cluster:
    """A Kubernetes cluster, and the gateway to which its agent connects."""

    name: str
    machine: InstalledMachine
    api: Api
    controller: Pod
    agent: Pod
    application: Application

    def set_ready(self, ready: bool) -> None:
        labels = {"kubernetes.io/service-name": "web"}
        pod = {"addresses": [ADDRESSES[self.name]], "nodeName": NODE_NAME}
        endpoints = {
            "kind": "EndpointSlice",
            "metadata": {"namespace": "shop", "name": "web", "labels": labels},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": self.application.port}],
            "endpoints": [{**pod, "conditions": {"ready": True}}] if ready else [],
        }
        self.api.apply(endpoints)

    def expect(self, expected: str, *, port: int = 0) -> None:
        """Wait until this cluster's gateway gives this answer to reads and writes."""
        for method in ("GET", "POST"):
            request = partial(answer, port or self.machine.ports.http, method)
            wait_until(
                lambda: request() == expected,  # noqa: B023
                description=lambda: f"{request()} {self.controller.log()} {self.agent.log()}",  # noqa: B023
            )


def answer(port: int, method: str = "GET") -> str:
    """Return the cluster whose application answers, or else the status, or "" on failure."""
    with suppress(OSError, InvalidResponse), Downstream(("127.0.0.1", port)) as client:
        head = f"{method} / HTTP/1.1\r\nHost: {HOSTNAME}\r\nContent-Length: 0\r\n\r\n"
        client.send(head.encode())
        response = client.read_response()
        if response.status != 200:
            return str(response.status)
        return str(json.loads(response.header(echo.ECHO_HEADER))["backend"])
    return ""


def output(machine: InstalledMachine, line: str) -> str:
    code, text, errors = machine.run(*line.split())
    assert code == 0, errors
    return text


def in_shop(kind: str, spec: Any) -> Object:
    return {"kind": kind, "metadata": {"namespace": "shop", "name": "web"}, "spec": spec}


def install(
    name: str, machine: InstalledMachine, first: InstalledMachine, stack: ExitStack
) -> Cluster:
    """Follow the guide for one Kubernetes cluster."""
    server = stack.enter_context(ApiServer(ADDRESSES[name]))
    api = stack.enter_context(closing(Api(server, server.address)))
    install_crds(api)
    invite = f"invite host --kubernetes --cluster {name} --app svc.* --json"
    contents = {
        "smartgw-agent": json.loads(output(first, invite))["join"],
        "smartgw-controller": output(
            first,
            f"tokens create {name} --tenant default "
            "--permission read --permission write --permission controller",
        ),
        "smartgw-ca": output(first, "certs root"),
    }
    endpoint = f"https://api.{DOMAIN}:{machine.ports.https}"
    objects = render(VALUES | {"controller.name": name, "controller.endpoint": endpoint})
    api.apply(namespace("smartgw"), namespace("shop"), service("shop", "web", {}))
    for item in objects:
        if not item["kind"].startswith("Cluster") and not item["kind"].endswith("Class"):
            item["metadata"]["namespace"] = "smartgw"
        api.apply(item)
    controller, agent = (
        stack.enter_context(Pod(item, server, api, contents))
        for kind in ("Deployment", "DaemonSet")
        for item in objects
        if item["kind"] == kind
    )
    cluster = Cluster(name, machine, api, controller, agent, stack.enter_context(Application(name)))
    cluster.set_ready(True)
    backend = {"service": {"name": "web", "port": {"number": 80}}}
    paths = [{"path": "/", "pathType": "Prefix", "backend": backend}]
    rules = [{"host": HOSTNAME, "http": {"paths": paths}}]
    api.apply(in_shop("Ingress", {"ingressClassName": "smartgw", "rules": rules}))
    return cluster


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, Cluster]]:
    """The clusters east and west, with the same Ingress. The tests that use them run in order."""
    crd_folder()
    if not can_create_namespaces():
        pytest.skip("needs permission to create namespaces")
    # Download the programs before leaving this machine's network.
    helm_program()
    kubernetes_folder()
    folder = tmp_path_factory.mktemp("m")

    with Machine().inside(), ExitStack() as stack:
        for address in ADDRESSES.values():
            subprocess.run(["ip", "address", "add", address, "dev", "lo"], check=True)
        stack.enter_context(Etcd())
        pool = {"SMARTGW_LISTEN__POOL": "127.0.0.1:10000-10003"}
        east = stack.enter_context(InstalledMachine(folder, "gw-1", env=pool))
        east.set_up("init", "--domain", DOMAIN, "--cluster", "east")
        west = stack.enter_context(InstalledMachine(folder, "gw-2"))
        west.set_up("join", east.invite(), "--cluster", "west")
        yield install("east", east, east, stack), install("west", west, east, stack)


def test_the_release_has_no_gateways() -> None:
    kinds = {item["kind"] for item in render(VALUES | {"replicas": "3"})}
    assert kinds.isdisjoint({"StatefulSet", "Service", "Secret", "PodDisruptionBudget"})


def documented_values(name: str) -> str:
    (text,) = (
        block for block in blocks(REPO / "docs/kubernetes/ingress.md", "yaml") if name in block
    )
    return text


def test_the_documented_values_connect_to_other_gateways() -> None:
    objects = render({}, file=documented_values("# east.yaml"))
    assert {"Deployment", "DaemonSet"} <= {item["kind"] for item in objects}
    assert "smartgw.svc" not in str(objects)


def test_only_the_listed_networks_reach_nats_in_a_second_release() -> None:
    """Other pods could otherwise bypass the load balancers' source ranges."""
    objects = render({}, file=documented_values("# west.yaml"))
    policies = [item["spec"] for item in objects if item["kind"] == "NetworkPolicy"]
    rules = [rule for policy in policies for rule in policy.get("ingress", ())]
    (nats,) = (rule for rule in rules if {"port": 4222} in rule.get("ports", ()))
    assert nats["from"] == [{"ipBlock": {"cidr": "198.51.100.0/24"}}]


def test_the_documented_values_for_a_second_release_are_all_required() -> None:
    file = documented_values("# west.yaml")
    services = {
        item["metadata"]["name"] for item in render({}, file=file) if item["kind"] == "Service"
    }
    assert services >= {"smartgw-0", "smartgw-1", "smartgw-2"}
    for name in (
        "multicluster.enabled",
        "multicluster.service.loadBalancerSourceRanges",
        "settings.cluster",
    ):
        with pytest.raises(ValueError, match=name):
            render({name: "null"}, file=file)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("agent.tokenSecret", ""),
        ("controller.tokenSecret", ""),
        ("controller.name", ""),
        ("controller.endpoint", ""),
        ("controller.addresses", "null"),
        ("domain", DOMAIN),
    ],
)
def test_missing_and_ineffective_values_are_rejected(name: str, value: str) -> None:
    with pytest.raises(ValueError, match=f"{name} (is required|has no effect)"):
        render(VALUES | {name: value})


def test_each_gateway_prefers_its_own_cluster_and_fails_over(
    clusters: tuple[Cluster, Cluster],
) -> None:
    for cluster in clusters:
        cluster.expect(cluster.name)
    shown = output(clusters[0].machine, f"apps show site.{HOSTNAME}")
    assert all(f"k8s/holder.{cluster.name}" in shown for cluster in clusters), shown
    for cluster, other in (clusters, clusters[::-1]):
        cluster.set_ready(False)
        cluster.expect(other.name)
        cluster.set_ready(True)
        cluster.expect(cluster.name)


def test_the_status_has_the_configured_addresses(clusters: tuple[Cluster, Cluster]) -> None:
    expected = {
        "loadBalancer": {"ingress": [{"ip": "203.0.113.11"}, {"hostname": "gw.example.test"}]}
    }
    for cluster in clusters:
        read = partial(cluster.api.get, "Ingress", "shop", "web")
        wait_until(lambda: read()["status"] == expected, description=read)  # noqa: B023


def test_a_cluster_without_gateways_adds_its_pods_to_a_gateway(
    clusters: tuple[Cluster, Cluster],
) -> None:
    east, west = clusters
    listeners = [{"name": "http", "port": 80, "protocol": "HTTP"}]
    rules = [{"backendRefs": [{"name": "routed", "port": 80}]}]
    for cluster in clusters:
        cluster.api.apply(
            service("shop", "routed", {}),
            in_shop("Gateway", {"gatewayClassName": "smartgw", "listeners": listeners}),
            in_shop("HTTPRoute", {"parentRefs": [{"name": "web"}], "rules": rules}),
        )
    endpoints = west.api.get("EndpointSlice", "shop", "web")
    labels = {"kubernetes.io/service-name": "routed"}
    west.api.apply(
        endpoints | {"metadata": {"namespace": "shop", "name": "routed", "labels": labels}}
    )
    east.expect("west", port=10000)
    assert not west.api.get("Gateway", "shop", "web")["status"].get("addresses")


def test_a_tenant_cannot_take_the_controllers_ids(
    clusters: tuple[Cluster, Cluster], tmp_path: Path
) -> None:
    machine = clusters[0].machine
    (tmp_path / "token").write_text(output(machine, "tokens create acme --tenant acme"))
    for app_id in ("site.new.example.test", "svc.shop.new.80"):
        code, _, errors = machine.run("apps", "create", app_id, f"--token-file={tmp_path}/token")
        assert (code, "reserved for the Kubernetes controller" in errors) == (1, True), errors


def test_releasing_a_lost_cluster_lets_the_other_change(clusters: tuple[Cluster, Cluster]) -> None:
    east, west = clusters
    west.controller.terminate()
    west.agent.terminate()
    west.expect("east")
    # The guard takes effect at once, so it is the new Host header that waits.
    annotations = {
        "nginx.ingress.kubernetes.io/allowlist-source-range": "192.0.2.0/24",
        "nginx.ingress.kubernetes.io/upstream-vhost": "web.internal",
    }
    east.api.patch("Ingress", "shop", "web", {"metadata": {"annotations": annotations}})
    wait_until(lambda: "Conflicted" in str(east.api.get("Ingress", "shop", "web")["status"]))
    east.expect("403")

    assert json.loads(output(east.machine, "controller --release west --json"))["apps"] == 4
    for cluster in clusters:
        cluster.expect("403")


def test_traffic_survives_the_loss_of_a_cluster_of_gateways(
    clusters: tuple[Cluster, Cluster],
) -> None:
    east, west = clusters
    annotations = {"metadata": {"annotations": None}}
    east.api.patch("Ingress", "shop", "web", annotations)
    east.expect("east")
    for pod in (west.controller, west.agent):
        (pod.folder / "state" / "ready").unlink()
        pod.start()
    west.expect("west")
    east.machine.stop(signal.SIGKILL)
    west.expect("west")
