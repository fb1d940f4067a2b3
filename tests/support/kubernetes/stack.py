"""Runs a node, a gateway, an agent and the controller, all in the node's network.

The three programs are ordinary processes instead of pods, but they use service accounts with only
the documented permissions. The Gateway API's CRDs come from the folder $GATEWAY_API_CRDS.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from smartgw.kubernetes.load_balancers import service_name
from smartgw.kubernetes.model import CONTROLLER_NAME
from tests.support.gateway import Cluster, Config, Gateway, seed_file, wait_until
from tests.support.kubernetes.api import Api, Object, path_of
from tests.support.kubernetes.node import NODE_ADDRESS, NODE_NAME, Node, run_node
from tests.support.kubernetes.objects import namespace
from tests.support.programs import run
from tests.support.servers import Nats, Server, free_port
from tests.support.tls import write_certificate

CRDS_VARIABLE = "GATEWAY_API_CRDS"
RELEASE = "smartgw"
"""The name of the gateways' Service, of its namespace, and of our IngressClass and GatewayClass."""
POOL = "127.0.0.1:10000-10031"

_GATEWAY_API = "gateway.networking.k8s.io"
# Each rule is an API group, its resources and the verbs.
_CONTROLLER_RULES = (
    ("", "namespaces services", "list watch"),
    ("", "secrets", "get list watch"),
    ("", "configmaps", "get"),
    ("discovery.k8s.io", "endpointslices", "list watch"),
    (_GATEWAY_API, "backendtlspolicies", "list watch"),
    (_GATEWAY_API, "backendtlspolicies/status", "patch"),
    ("", "events", "create"),
    ("networking.k8s.io", "ingresses ingressclasses", "list watch"),
    ("networking.k8s.io", "ingresses/status", "patch"),
    ("gateway.envoyproxy.io", "securitypolicies envoyextensionpolicies", "list watch"),
    ("gateway.envoyproxy.io", "clienttrafficpolicies backendtrafficpolicies", "list watch"),
    (_GATEWAY_API, "gatewayclasses gateways httproutes grpcroutes referencegrants", "list watch"),
    (_GATEWAY_API, "gatewayclasses/status gateways/status", "patch"),
    (_GATEWAY_API, "httproutes/status grpcroutes/status", "patch"),
)
_CONTROLLER_RELEASE_RULES = (
    ("", "services", "create patch delete"),
    ("", "configmaps", "get create patch"),
    ("coordination.k8s.io", "leases", "get create patch"),
)
_AGENT_RULES = (
    ("", "services", "list watch"),
    ("discovery.k8s.io", "endpointslices", "list watch"),
    ("", "events", "create"),
)
_AGENT_RELEASE_RULES = (("", "configmaps", "list watch"),)
Rules = Sequence[tuple[str, str, str]]


def _account_token(api: Api, name: str, rules: Rules, release_rules: Rules) -> str:
    """Create a service account in the release's namespace, and return a token for it."""
    account = {"name": name, "namespace": RELEASE}
    api.apply({"kind": "ServiceAccount", "metadata": account})
    for kind, metadata, granted in (
        ("ClusterRole", {"name": name}, rules),
        ("Role", account, release_rules),
    ):
        entries = [
            {"apiGroups": [group], "resources": resources.split(), "verbs": verbs.split()}
            for group, resources, verbs in granted
        ]
        binding = {
            "kind": f"{kind}Binding",
            "metadata": metadata,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": name},
            "subjects": [{"kind": "ServiceAccount", **account}],
        }
        api.apply({"kind": kind, "metadata": metadata, "rules": entries}, binding)
    path = f"{path_of('ServiceAccount', RELEASE, name)}/token"
    status, body = api.request("POST", path, {"spec": {"expirationSeconds": 86_400}})
    assert status == 201, body
    return str(body["status"]["token"])


class Agent(Server):
    """`smartgw host kubernetes`, serving the backends that the controller lists."""

    def __init__(self, node: Node, api: Api, gateway: Gateway) -> None:
        super().__init__()
        token = _account_token(api, "agent", _AGENT_RULES, _AGENT_RELEASE_RULES)
        host_id = f"agent-{gateway.cluster.cluster_id}"
        gateway.cluster.enroll(host_id, ["svc.*"])
        self._options = {
            "--kubeconfig": node.write_kubeconfig(self.folder / "kubeconfig", {"token": token}),
            "--node": NODE_NAME,
            "--external-network": NODE_ADDRESS,
            "--backends": f"{RELEASE}/{RELEASE}-backends",
            "--tunnel": f"http://127.0.0.1:{gateway.port}",
            "--id": host_id,
            "--key": seed_file(self.folder / "agent.seed", host_id),
        }

    def command(self) -> list[str]:
        options = [f"{name}={value}" for name, value in self._options.items()]
        return [sys.executable, "-m", "smartgw", "host", "kubernetes", *options]

    def ready(self) -> bool:
        return "a gateway has accepted" in self.log()


class Controller(Server):
    """One replica of `smartgw controller`. A change of `arguments` applies at the next start."""

    def __init__(self, node: Node, api: Api, gateway: Gateway, *arguments: str) -> None:
        super().__init__()
        self.arguments = list(arguments)
        self.token_name = f"controller-{self.port}"
        self._endpoint = f"--endpoint=127.0.0.1:{gateway.internal_port}"
        token = _account_token(api, "controller", _CONTROLLER_RULES, _CONTROLLER_RELEASE_RULES)
        node.write_kubeconfig(self.folder / "kubeconfig", {"token": token})
        self.create_token(self.token_name)

    def create_token(self, name: str) -> None:
        """Replace the content of the controller's token file with a new API token."""
        permissions = ("--permission=read", "--permission=write")
        code, output, errors = run("tokens", "create", name, *permissions, self._endpoint)
        assert code == 0, errors
        (self.folder / "token").write_text(output.split()[0])
        self.token_name = name

    def command(self) -> list[str]:
        return [
            *(sys.executable, "-m", "smartgw", "controller", self._endpoint),
            f"--service={RELEASE}/{RELEASE}",
            f"--token-file={self.folder / 'token'}",
            f"--kubeconfig={self.folder / 'kubeconfig'}",
            f"--ready-file={self.folder / 'ready'}",
            f"--external-network={NODE_ADDRESS}",
            *self.arguments,
        ]

    def spawn(self) -> None:
        (self.folder / "ready").unlink(missing_ok=True)
        super().spawn()

    def ready(self) -> bool:
        return (self.folder / "ready").exists()


@dataclass(frozen=True, slots=True)
class Stack:
    """The running programs. Ingresses are served at `gateway.port` and `https_port`."""

    node: Node
    api: Api
    gateway: Gateway
    https_port: int
    agent: Agent
    controller: Controller

    def port_of(self, namespace: str, gateway: str, port: int = 80) -> int | None:
        """Return the loopback port that a Gateway's Service sends `port` to, if there is one."""
        service = self.api.get("Service", RELEASE, service_name(RELEASE, namespace, gateway))
        entries = service.get("spec", {}).get("ports", ())
        return next((entry["targetPort"] for entry in entries if entry["port"] == port), None)


def crd_folder() -> Path:
    """Return the folder with the Gateway API's CRDs, or skip the test."""
    if not os.environ.get(CRDS_VARIABLE):
        pytest.skip(f"set {CRDS_VARIABLE}; see docs/internals/testing.md")
    return Path(os.environ[CRDS_VARIABLE])


def install_crds(api: Api) -> None:
    """Install the Gateway API's CRDs."""
    for path in sorted(crd_folder().glob("*.yaml")):
        for item in yaml.load_all(path.read_text(), yaml.CSafeLoader):
            if item and item["kind"] == "CustomResourceDefinition":
                api.apply({key: item[key] for key in ("kind", "metadata", "spec")})
    kinds = ("GatewayClass", "Gateway", "HTTPRoute", "GRPCRoute", "ReferenceGrant")
    wait_until(lambda: all(api.request("GET", path_of(kind))[0] == 200 for kind in kinds))


def install_gateway_api(api: Api) -> None:
    """Install the CRDs and our GatewayClass."""
    install_crds(api)
    spec = {"controllerName": CONTROLLER_NAME}
    api.apply({"kind": "GatewayClass", "metadata": {"name": RELEASE}, "spec": spec})


def _release_objects() -> list[Object]:
    """Return the objects of the chart that the controller reads."""
    service = {
        "kind": "Service",
        "metadata": {"namespace": RELEASE, "name": RELEASE},
        "spec": {"selector": {"app": RELEASE}, "ports": [{"name": "http", "port": 80}]},
    }
    ingress_class = {
        "kind": "IngressClass",
        "metadata": {"name": RELEASE},
        "spec": {"controller": CONTROLLER_NAME},
    }
    return [namespace(RELEASE), service, ingress_class]


@contextlib.contextmanager
def run_stack(
    *arguments: str, settings: Config | None = None, gateway_api: bool = True
) -> Iterator[Stack]:
    """Run everything, with the calling thread inside the node's network.

    Args:
        arguments: More options for the controller.
        settings: Sections that replace those of the gateway's test configuration.
        gateway_api: Whether to install the Gateway API's CRDs.
    """
    if gateway_api:
        crd_folder()
    with run_node() as node, node.network.inside(), contextlib.ExitStack() as cleanup:
        api = cleanup.enter_context(contextlib.closing(Api(node)))
        api.apply(*_release_objects())
        if gateway_api:
            install_gateway_api(api)
        nats = cleanup.enter_context(Nats(jetstream=True))
        cluster = Cluster(nats=nats)
        cleanup.callback(cluster.stop)
        https_port = free_port()
        defaults = {
            "listen": {"https": [f"127.0.0.1:{https_port}"], "pool": POOL},
            "certs": {"files": [write_certificate(nats.folder)]},
            "state": {"bucket": "smartgw", "dir": str(nats.folder / "state")},
            "encryption": {"key_file": str(seed_file(nats.folder / "encryption.seed", "state"))},
        }
        gateway = cluster.gateway({**defaults, **(settings or {})})
        controller = cleanup.enter_context(Controller(node, api, gateway, *arguments))
        agent = cleanup.enter_context(Agent(node, api, gateway))
        yield Stack(node, api, gateway, https_port, agent, controller)
