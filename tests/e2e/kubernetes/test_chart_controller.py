"""The Helm chart with the controller on a real node.

Requests go to the addresses in the objects' statuses. The tests share one release and run in order.
"""

import base64
import json
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from time import time

import pytest

from smartgw.kubernetes.load_balancers import service_name
from tests.support.clients.raw_http import Downstream, InvalidResponse
from tests.support.clients.tls import TlsDownstream, shared_ca
from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes.api import Api, Object
from tests.support.kubernetes.chart import Release, prepare_release
from tests.support.kubernetes.node import TIMEOUT
from tests.support.kubernetes.objects import deployment, namespace, service
from tests.support.kubernetes.stack import crd_folder, install_crds
from tests.support.release.image import IMAGE

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]

HOSTNAME = "shop.example.test"
INTERNAL_HOSTNAME = "wiki.example.test"
CLASS_VALUES = (
    "controller.classes.internal.defaultCertificate=prod/shop-tls",
    # Helm's --set would turn "true" into a Boolean.
    "controller.classes.internal.annotations.force-ssl-redirect=t",
    "controller.classes.internal.service.type=NodePort",
    "controller.gatewayLabels={pool}",
)
HTTPS_SERVER = """
import http.server, ssl
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(b'HTTP/1.0 200 OK\\r\\nContent-Length: 16\\r\\n\\r\\n{"pod": "vault"}')
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/tls/tls.crt", "/tls/tls.key")
server = http.server.ThreadingHTTPServer(("", 8080), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""


def in_prod(kind: str, name: str, **fields: object) -> Object:
    return {"kind": kind, "metadata": {"namespace": "prod", "name": name}, **fields}


def tls_secret() -> Object:
    chain, key = shared_ca().sign([HOSTNAME, INTERNAL_HOSTNAME], time())
    data = {"tls.crt": chain.decode(), "tls.key": key.decode()}
    return in_prod("Secret", "shop-tls", type="kubernetes.io/tls", stringData=data)


def gateway_with_route(name: str) -> list[Object]:
    """Return a Gateway on the ports 80 and 443, which sends everything to the Service `name`."""
    tls = {"certificateRefs": [{"name": "shop-tls"}]}
    listeners = [
        {"name": "http", "port": 80, "protocol": "HTTP"},
        {"name": "https", "port": 443, "protocol": "HTTPS", "tls": tls},
    ]
    route = {
        "parentRefs": [{"name": name}],
        "rules": [{"backendRefs": [{"name": name, "port": 80}]}],
    }
    return [
        in_prod("Gateway", name, spec={"gatewayClassName": "smartgw", "listeners": listeners}),
        in_prod("HTTPRoute", name, spec=route),
    ]


def ingress(backend: str) -> Object:
    target = {"service": {"name": backend, "port": {"name": "http"}}}
    paths = [{"path": "/", "pathType": "Prefix", "backend": target}]
    spec = {
        "ingressClassName": "smartgw",
        "tls": [{"hosts": [HOSTNAME], "secretName": "shop-tls"}],
        "rules": [{"host": HOSTNAME, "http": {"paths": paths}}],
    }
    return in_prod("Ingress", "shop", spec=spec)


@pytest.fixture(scope="module")
def release() -> Iterator[Release]:
    crd_folder()
    with prepare_release() as release:
        node = release.node
        with node.network.inside(), closing(Api(node)) as api:
            install_crds(api)
        node.apply(namespace("prod"))
        for name in ("red", "blue"):
            node.apply(deployment("prod", name), service("prod", name, {}))
        release.deploy(
            "controller.enabled=true",
            "service.type=ClusterIP",
            "agent.apps={shop}",
            "agent.externalNetworks={10.244.0.0/16}",
            *CLASS_VALUES,
        )
        node.kubectl(f"rollout status deployment/gw-controller --timeout {TIMEOUT}s")
        yield release


@pytest.fixture
def api(release: Release) -> Iterator[Api]:
    with release.node.network.inside(), closing(Api(release.node)) as client:
        yield client


def address_of(api: Api, kind: str, name: str) -> str:
    """Wait for the address in the status of a Gateway or an Ingress."""

    def addresses() -> list[str]:
        status = api.get(kind, "prod", name).get("status", {})
        if kind == "Gateway":
            return [entry["value"] for entry in status.get("addresses", ())]
        entries = status.get("loadBalancer", {}).get("ingress", ())
        return [entry["ip"] for entry in entries if "ip" in entry]

    wait_until(addresses, timeout=TIMEOUT, description=partial(api.get, kind, "prod", name))
    return addresses()[0]


def answer(address: str, port: int, host: str = HOSTNAME, sni: str = "") -> str:
    """Return the Deployment that answers a request, or else the status, or "" on failure."""
    with suppress(OSError, InvalidResponse):
        connect = partial(TlsDownstream, name=sni or host) if port == 443 else Downstream
        with connect((address, port)) as client:
            client.send(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            response = client.read_response()
        if response.status != 200:
            return str(response.status)
        return str(json.loads(response.body)["pod"]).partition("-")[0]
    return ""


def wait_for_answer(release: Release, address: str, port: int, expected: str) -> None:
    wait_until(
        lambda: answer(address, port) == expected,
        timeout=TIMEOUT,
        description=lambda: f"{answer(address, port)!r} instead of {expected}\n{release.logs()}",
    )


def test_gateways_and_an_ingress_share_a_hostname_at_their_own_addresses(
    release: Release, api: Api
) -> None:
    api.apply(tls_secret(), *gateway_with_route("red"), *gateway_with_route("blue"), ingress("red"))
    for name in ("red", "blue"):
        address = address_of(api, "Gateway", name)
        for port in (80, 443):
            wait_for_answer(release, address, port, name)

    address = address_of(api, "Ingress", "shop")
    assert address == api.get("Service", "default", "gw")["spec"]["clusterIP"]
    wait_for_answer(release, address, 443, "red")
    assert answer(address, 80) == "308"

    for pod in release.pods("--selector app.kubernetes.io/instance=gw"):
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0
    assert "sgw_" not in release.helm("get", "all", "gw")


def test_an_internal_ingress_is_unreachable_at_the_public_address(
    release: Release, api: Api
) -> None:
    spec = {
        "ingressClassName": "internal",
        "defaultBackend": {"service": {"name": "blue", "port": {"name": "http"}}},
        "rules": [{"host": HOSTNAME}, {"host": INTERNAL_HOSTNAME}],
    }
    api.apply(ingress("red"), in_prod("Ingress", "wiki", spec=spec))
    internal = address_of(api, "Ingress", "wiki")
    public = address_of(api, "Ingress", "shop")
    wait_for_answer(release, internal, 443, "blue")
    wait_for_answer(release, public, 443, "red")
    assert answer(internal, 443, INTERNAL_HOSTNAME) == "blue"
    assert answer(internal, 80, INTERNAL_HOSTNAME) == "308"
    assert answer(public, 80, INTERNAL_HOSTNAME) == "404"
    assert answer(public, 443, INTERNAL_HOSTNAME) == ""
    assert answer(public, 443, INTERNAL_HOSTNAME, sni=HOSTNAME) == "421"


def test_an_https_pod_and_an_endpoint_without_a_node(release: Release, api: Api) -> None:
    vault = deployment("prod", "vault")
    pod = vault["spec"]["template"]["spec"]
    pod["volumes"] = [{"name": "tls", "secret": {"secretName": "shop-tls"}}]
    pod["containers"][0] |= {
        "image": IMAGE,
        "command": ["python", "-c", HTTPS_SERVER],
        "volumeMounts": [{"name": "tls", "mountPath": "/tls"}],
        "readinessProbe": {"tcpSocket": {"port": "web"}, "periodSeconds": 1},
    }
    secure = ingress("vault")
    secure["metadata"]["annotations"] = {"nginx.ingress.kubernetes.io/backend-protocol": "HTTPS"}
    api.apply(tls_secret(), vault, service("prod", "vault", {}), secure)
    address = address_of(api, "Ingress", "shop")
    wait_for_answer(release, address, 443, "vault")

    def endpoint_of(namespace: str, name: str) -> Object:
        slices = api.items("EndpointSlice", namespace)
        (own,) = (item for item in slices if item["metadata"]["name"].startswith(name))
        return dict(own["endpoints"][0])

    assert endpoint_of("default", "gw-agent")["nodeName"]
    ports = [{"name": "http", "port": 8080}]
    endpoints = [{"addresses": endpoint_of("prod", "red")["addresses"]}]
    manual = in_prod("EndpointSlice", "vm", addressType="IPv4", ports=ports, endpoints=endpoints)
    manual["metadata"]["labels"] = {"kubernetes.io/service-name": "vm"}
    api.apply(in_prod("Service", "vm", spec={"ports": ports}), manual, ingress("vm"))
    wait_for_answer(release, address, 443, "red")


def test_a_gateway_sets_and_removes_a_label_of_its_service(api: Api) -> None:
    def label() -> object:
        own = api.get("Service", "default", service_name("gw", "prod", "red"))
        return own["metadata"]["labels"].get("pool")

    gateway, _ = gateway_with_route("red")
    gateway["spec"]["infrastructure"] = {"labels": {"pool": "lan"}}
    api.apply(gateway)
    wait_until(lambda: label() == "lan", timeout=TIMEOUT)
    api.apply(*gateway_with_route("red"))
    wait_until(lambda: label() is None, timeout=TIMEOUT)


@pytest.mark.parametrize(
    ("account", "action"),
    [
        ("gw-controller", "create services --namespace prod"),
        ("gw-controller", "patch secrets/gw-gateway"),
        ("gw-controller", "patch configmaps/kube-root-ca.crt"),
        ("gw-controller", "patch ingresses --namespace prod"),
        ("gw-agent", "get secrets/gw-controller"),
        ("gw-agent", "list configmaps"),
    ],
)
def test_service_accounts_are_restricted(release: Release, account: str, action: str) -> None:
    line = f"kubectl auth can-i {action} --as system:serviceaccount:default:{account} || true"
    assert release.node.run("sh", "-c", line).strip() == "no"


def test_the_controller_follows_a_replaced_token(release: Release, api: Api) -> None:
    def stored_name() -> str:
        encoded = api.get("Secret", "default", "gw-controller")["data"]["token"]
        return base64.b64decode(encoded).decode().rpartition("_")[2]

    revoked = stored_name()
    release.smartgw(f"tokens revoke {revoked}")
    wait_until(lambda: stored_name() != revoked, timeout=TIMEOUT)
    # Changing a pod makes the kubelet update its volumes now, instead of within a minute or two.
    release.node.kubectl("annotate pods --selector app.kubernetes.io/name=smartgw-controller a=b")
    api.apply(ingress("blue"))
    wait_for_answer(release, address_of(api, "Ingress", "shop"), 443, "blue")


def test_uninstalling_deletes_the_services_of_gateways(release: Release) -> None:
    def services() -> set[str]:
        return {item["metadata"]["name"] for item in release.node.get("services")["items"]}

    assert any(name.startswith("gw-red-") for name in services())
    release.helm("uninstall", "gw")
    wait_until(lambda: services() == {"kubernetes"}, timeout=TIMEOUT, description=services)
