"""Backends with TLS and outside the cluster, with a real API server, agent and gateway."""

import json
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.clients.raw_http import Downstream
from tests.support.clients.tls import shared_ca
from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes.api import Object
from tests.support.kubernetes.ingresses import ingress, secret, service
from tests.support.kubernetes.node import NODE_ADDRESS, TIMEOUT
from tests.support.kubernetes.objects import namespace
from tests.support.kubernetes.stack import RELEASE, Stack, run_stack

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]

PORT = 9443
HTTPS = {"backend-protocol": "HTTPS"}


class Handler(BaseHTTPRequestHandler):
    """Responds with the Host header. A POST waits until it is released."""

    received = threading.Event()
    released = threading.Event()

    def do_GET(self) -> None:
        body = self.headers["Host"].encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.received.set()
        self.released.wait(TIMEOUT)
        self.do_GET()


@pytest.fixture(scope="module")
def stack() -> Iterator[Stack]:
    """A cluster, and an HTTPS server for nas.test that is not a pod."""
    with (
        run_stack(settings={"discovery": {"unhealthy_ttl": 2.0}}) as stack,
        ThreadingHTTPServer((NODE_ADDRESS, PORT), Handler) as server,
    ):
        pem = stack.agent.folder / "nas.pem"
        pem.write_bytes(b"".join(shared_ca().sign(["nas.test"], time.time())))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(pem)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.api.apply(namespace("shop"))
        yield stack
        server.shutdown()


def in_shop(kind: str, name: str, **fields: object) -> Object:
    return {"kind": kind, "metadata": {"namespace": "shop", "name": name}, **fields}


def external_name(name: str) -> Object:
    ports = [{"name": "http", "port": PORT}]
    spec = {"type": "ExternalName", "externalName": NODE_ADDRESS, "ports": ports}
    return in_shop("Service", name, spec=spec)


def endpoints(name: str, address: str) -> Object:
    item = in_shop("EndpointSlice", name, addressType="IPv4", endpoints=[{"addresses": [address]}])
    item["metadata"]["labels"] = {"kubernetes.io/service-name": name}
    return item | {"ports": [{"name": "http", "port": PORT}]}


def site(name: str, paths: dict[str, str], annotations: dict[str, str] = HTTPS) -> Object:
    return ingress(name, paths, annotations, host=f"{name}.example.test", ingressClassName=RELEASE)


def first_answer(stack: Stack, name: str) -> tuple[int, bytes]:
    """Return the first response for a new hostname that is not 404."""
    deadline = time.monotonic() + TIMEOUT
    while (response := stack.gateway.request(f"{name}.example.test")).status == 404:
        assert time.monotonic() < deadline, stack.controller.log()
    return response.status, response.body


def test_new_ingresses_reach_one_service_in_their_own_ways_without_a_503(stack: Stack) -> None:
    verified = HTTPS | {
        "proxy-ssl-verify": "on",
        "proxy-ssl-secret": "shop/ca",
        "proxy-ssl-name": "nas.test",
        "upstream-vhost": "$service_name.$namespace.svc",
    }
    stack.api.apply(external_name("nas"), secret("ca", {"ca.crt": shared_ca().root.decode()}))
    stack.api.apply(site("any", {"/": "nas"}))
    assert first_answer(stack, "any") == (200, b"any.example.test")
    stack.api.apply(site("verified", {"/": "nas"}, verified))
    assert first_answer(stack, "verified") == (200, b"nas.shop.svc")
    stack.api.apply(site("wrong", {"/": "nas"}, verified | {"proxy-ssl-name": "other.test"}))
    assert first_answer(stack, "wrong")[0] == 503
    assert first_answer(stack, "any") == (200, b"any.example.test")


def test_a_request_outlives_its_route(stack: Stack) -> None:
    stack.api.apply(*map(external_name, ("old", "idle", "new")))
    stack.api.apply(site("moved", {"/": "old", "/idle": "idle"}))
    assert first_answer(stack, "moved")[0] == 200

    def hosts() -> str:
        return str(json.loads(stack.gateway.internal("/api/v3/hosts")[1]))

    assert "shop-idle" in hosts()
    with ThreadPoolExecutor() as executor:
        slow = executor.submit(stack.gateway.request, "moved.example.test", "/", "POST")
        assert Handler.received.wait(TIMEOUT)
        stack.api.apply(site("moved", {"/": "new"}))
        wait_until(lambda: "shop-idle" not in hosts())
        Handler.released.set()
        assert slow.result().status == 200


def test_a_tls_policy_for_an_endpoint_outside_the_cluster(stack: Stack) -> None:
    def policy(name: str, hostname: str, **more: object) -> Object:
        references = [{"group": "", "kind": "ConfigMap", "name": "ca"}]
        spec = {
            "targetRefs": [{"group": "", "kind": "Service", "name": "vm"}],
            "validation": {"hostname": hostname, "caCertificateRefs": references, **more},
        }
        return in_shop("BackendTLSPolicy", name, spec=spec)

    def wait_reason(kind: str, name: str, reason: str) -> None:
        def status() -> str:
            return json.dumps(stack.api.get(kind, "shop", name).get("status"))

        wait_until(lambda: f'"reason": "{reason}"' in status(), timeout=60, description=status)

    def answer() -> int:
        with Downstream(("127.0.0.1", stack.port_of("shop", "main") or 0)) as client:
            client.send(b"GET / HTTP/1.1\r\nHost: vm.example.test\r\n\r\n")
            return client.read_response().status

    def wait_answer(status: int) -> None:
        wait_until(lambda: answer() == status, timeout=60, description=stack.agent.log)

    listeners = [{"name": "http", "port": 80, "protocol": "HTTP"}]
    rules = [{"backendRefs": [{"name": "vm", "port": 80}]}]
    stack.api.apply(
        service("vm"),
        endpoints("vm", "10.244.9.9"),
        in_shop("Gateway", "main", spec={"gatewayClassName": RELEASE, "listeners": listeners}),
        in_shop("HTTPRoute", "vm", spec={"parentRefs": [{"name": "main"}], "rules": rules}),
    )
    wait_reason("HTTPRoute", "vm", "RefNotPermitted")
    ca = in_shop("ConfigMap", "ca", data={"ca.crt": shared_ca().root.decode()})
    stack.api.apply(ca, policy("a", "nas.test"), policy("b", "other.test"))
    stack.api.apply(endpoints("vm", NODE_ADDRESS))
    wait_reason("BackendTLSPolicy", "a", "Accepted")
    wait_reason("BackendTLSPolicy", "b", "Conflicted")
    wait_reason("HTTPRoute", "vm", "ResolvedRefs")
    wait_answer(200)

    stack.api.delete("BackendTLSPolicy", "shop", "a")
    wait_answer(503)
    names = [{"type": "Hostname", "hostname": "nas.test"}]
    stack.api.apply(policy("b", "other.test", subjectAltNames=names))
    wait_answer(200)

    stack.api.delete("ConfigMap", "shop", "ca")
    wait_reason("BackendTLSPolicy", "b", "NoValidCACertificate")
    wait_answer(500)
