"""Runs a node, a gateway, an agent and the controller, all in the node's network.

The three programs are ordinary processes instead of pods, but they use service accounts with only
the documented permissions. The Gateway API's CRDs are downloaded, unless $GATEWAY_API_CRDS names a
folder that contains them.
"""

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
from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import Cluster, Config, Gateway, seed_file, wait_until
from tests.support.kubernetes.api import Api, Object, path_of
from tests.support.kubernetes.node import NODE_ADDRESS, NODE_NAME, Node, run_node
from tests.support.kubernetes.objects import namespace
from tests.support.paths import DOWNLOADS
from tests.support.processes.downloads import DownloadError, download_file
from tests.support.processes.programs import run
from tests.support.processes.servers import Nats, Server, free_port

CRDS_VARIABLE = "GATEWAY_API_CRDS"
RELEASE = "smartgw"
"""The name of the gateways' Service, of its namespace, and of our IngressClass and GatewayClass."""
POOL = "127.0.0.1:10000-10031"

_GATEWAY_API = "gateway.networking.k8s.io"
_CRDS_VERSION = "v1.6.1"
_CRDS_URL = (
    "https://raw.githubusercontent.com/kubernetes-sigs/gateway-api/"
    f"{_CRDS_VERSION}/config/crd/standard"
)
_CRD_CHECKSUMS = {
    "backendtlspolicies": "0d48c9e4b53dd9510cf615b9b1192d9d7afb07a1cc0498c9515627cb1c075419",
    "gatewayclasses": "53710048ba26f8620eed59d5e51b157ecf040daf5c6eef31a4b991e0808c4be5",
    "gateways": "25b885f5870b8fff1ae82efa2628b2761cef3745900c2aecf8fb76629a01255a",
    "grpcroutes": "53a8d029da8f07e55d3fa58a5cf6de5950dab19fbb8d6a8082fb5e51ca5ef6fc",
    "httproutes": "a424a0d6c953b162e71d1d97bb7e75012d8f1ac264e7274f2763d1b96ab39852",
    "referencegrants": "8c645e9333cfa67790cc2a53e0c00076f88b2bd4230d2b49688c78bc34f9b2c3",
}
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
    """Return the folder with the Gateway API's CRDs, downloading them unless they are cached.

    Call this once before entering a node's network, which has no route to the internet.
    """
    if offline := os.environ.get(CRDS_VARIABLE):
        return Path(offline)
    folder = DOWNLOADS / f"gateway-api-{_CRDS_VERSION}"
    try:
        for resource, checksum in _CRD_CHECKSUMS.items():
            name = f"{_GATEWAY_API}_{resource}.yaml"
            download_file(f"{_CRDS_URL}/{name}", checksum, folder / name)
    except DownloadError as error:
        pytest.fail(
            f"{error}. To run offline, put standard-install.yaml from release {_CRDS_VERSION} of "
            f"kubernetes-sigs/gateway-api in a folder, and set {CRDS_VARIABLE} to that folder."
        )
    return folder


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
