"""What callers without a valid token can use and learn, on a machine that `init` set up."""

import json
import re
import signal
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from h2.connection import H2Connection
from h2.events import ResponseReceived, StreamReset
from h2.settings import SettingCodes

from infra.generate.api import openapi
from smartgw.machine.supervisor.start import wait_until_ready
from smartgw_hosts.tunnel.handshake import PATH as TUNNEL_PATH
from smartgw_hosts.tunnel.handshake import PROTOCOL
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.servers import WAIT_TIMEOUT
from tests.support.release.installer_bundle import WHEEL_PATH, bundle_environment

API = f"api.{DOMAIN}"
APP = f"payroll.{DOMAIN}"
OPENAPI = "/api/v3/openapi.json"
PROXY = "127.0.0.9"
ALLOWANCE = 32
STREAMS = 60
Headers = dict[str, str]
COUNT_GENERATIONS = """\
from pathlib import Path
from smartgw.base.build import native

# Like `smartgw`, install this before importing any module that may be compiled.
native.install()

from smartgw.control.api import openapi

def counted(*args, generate=openapi.document, **options):
    with Path(__file__).with_name("generations").open("a") as log:
        print("started", file=log)
    return generate(*args, **options)

openapi.document = counted
"""


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    env = bundle_environment(tmp_path_factory.mktemp("bundle"))
    with InstalledMachine(tmp_path_factory.mktemp("m"), env=env) as machine:
        machine.init("--workers=2", "--set=dashboard.public=true")
        machine.stop(signal.SIGINT)
        with machine.directory.config.open("a") as config:
            config.write(f'\n[proxy]\ntrusted_proxies = ["{PROXY}/32"]\n')
        machine.start()
        wait_until_ready(machine.directory)
        app = {"tenant": "acme", "owner": "main"}
        rules = {"plugins": [{"respond": {"status": 200, "body": "hello"}}]}
        machine.api.post("/api/v3/changes", {"apps": {"payroll": app}, "rules": {"payroll": rules}})

        def has_certificates() -> bool:
            try:
                return all(fetch(machine, OPENAPI, host=host)[0] == 200 for host in (API, APP))
            except OSError:
                return False

        wait_until(has_certificates)
        yield machine


@pytest.fixture(scope="module")
def callers(machine: InstalledMachine) -> dict[str, Headers]:
    callers = {"anonymous": {}, "invalid": {"authorization": "Bearer sgw_servicetoken_wrong"}}
    for name in ("platform", "acme", "globex"):
        scope = [] if name == "platform" else ["--tenant", name]
        code, output, errors = machine.run("tokens", "create", name, "--json", *scope)
        assert code == 0, errors
        callers[name] = {"authorization": f"Bearer {json.loads(output)['token']}"}
    return callers


def connect(
    machine: InstalledMachine, port: str, source: str, host: str = API, protocol: str = "http/1.1"
) -> socket.socket:
    address = (machine.address, getattr(machine.ports, port))
    plain = socket.create_connection(address, WAIT_TIMEOUT, (source, 0))
    if port in ("http", "internal"):
        return plain
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([protocol])
    return context.wrap_socket(plain, server_hostname=host)


def fetch(
    machine: InstalledMachine,
    path: str,
    headers: Headers | None = None,
    *,
    port: str = "https",
    host: str = API,
    source: str = "127.0.0.1",
    body: str | None = None,
) -> tuple[int, str]:
    with closing(HTTPConnection(host)) as connection:
        connection.sock = connect(machine, port, source, host)
        headers = {"content-type": "application/json", **(headers or {})}
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        assert response.getheader("X-Smartgw-Account") is None
        return response.status, response.read().decode()


class StalledClient:
    """An HTTP/2 connection that receives response heads, but accepts no bodies."""

    def __init__(self, machine: InstalledMachine, source: str) -> None:
        self.statuses: dict[int, bytes] = {}
        self._socket = connect(machine, "https", source, protocol="h2")
        self._session = H2Connection()
        self._session.initiate_connection()
        self._session.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})

    def send(self, method: str, path: str, headers: Headers) -> int:
        """Start a request and return its stream. The body of a POST never arrives."""
        number = self._session.get_next_available_stream_id()
        head = {":method": method, ":scheme": "https", ":authority": API, ":path": path, **headers}
        self._session.send_headers(number, list(head.items()), end_stream=method == "GET")
        self._socket.sendall(self._session.data_to_send())
        return number

    def get(self, path: str, headers: Headers) -> bytes:
        number = self.send("GET", path, headers)
        while number not in self.statuses:
            self.receive()
        return self.statuses[number]

    def receive(self) -> None:
        data = self._socket.recv(65_536)
        assert data, "the gateway closed the connection"
        for event in self._session.receive_data(data):
            if isinstance(event, ResponseReceived):
                self.statuses[event.stream_id] = dict(event.headers)[b":status"]
            elif isinstance(event, StreamReset) and event.error_code:
                self.statuses[event.stream_id] = b"reset"

    def cancel(self, number: int) -> None:
        self._session.reset_stream(number)

    def count(self, status: bytes) -> int:
        return list(self.statuses.values()).count(status)

    def close(self) -> None:
        self._socket.close()


@pytest.mark.parametrize(
    ("caller", "path", "source"),
    [
        ("anonymous", OPENAPI, "127.0.1.1"),
        ("anonymous", "/dashboard/help.json", "127.0.1.2"),
        ("invalid", OPENAPI, "127.0.1.3"),
        ("acme", OPENAPI, "127.0.1.4"),
        ("anonymous", WHEEL_PATH, "127.0.1.5"),
    ],
)
def test_unread_responses_use_only_the_callers_allowance(
    machine: InstalledMachine, callers: dict[str, Headers], caller: str, path: str, source: str
) -> None:
    with closing(StalledClient(machine, source)) as client:
        for _ in range(STREAMS):
            client.get(path, callers[caller])
        assert 0 < client.count(b"200") <= ALLOWANCE
        assert client.count(b"429") > 0
        # The same connection, so that these reach the same worker.
        assert client.get(OPENAPI, callers["globex"]) == b"200"
        assert client.get(OPENAPI, callers["platform"]) == b"200"
        client.cancel(1)
        assert client.get(path, callers[caller]) == b"200"


@pytest.mark.parametrize("path", [OPENAPI, "/dashboard/help.json"])
def test_all_addresses_share_the_anonymous_allowance(machine: InstalledMachine, path: str) -> None:
    with closing(StalledClient(machine, PROXY)) as client:
        for number in range(STREAMS):
            assert client.get(path, {"x-forwarded-for": f"192.0.2.{number}"}) == b"200"
        client.get("/nowhere", {})
        assert client.count(b"200") <= ALLOWANCE


def test_stalled_uploads_do_not_block_a_joining_machine(machine: InstalledMachine) -> None:
    path = "/api/v3/join/status"
    with closing(StalledClient(machine, "127.0.2.1")) as client:
        for _ in range(STREAMS):
            client.send("POST", path, {"content-type": "application/json", "content-length": "9"})
        while len(client.statuses) < STREAMS - ALLOWANCE:
            client.receive()
        assert set(client.statuses.values()) == {b"429"}
        body = json.dumps({"id": machine.id, "key": machine.membership.machines[0].keys.box})
        assert fetch(machine, path, port="peers", source="127.0.2.1", body=body)[0] == 200


@pytest.mark.parametrize(("port", "host"), [("https", API), ("internal", "localhost")])
def test_public_operations_reveal_no_workloads(
    machine: InstalledMachine, port: str, host: str
) -> None:
    public = set()
    served = json.loads(fetch(machine, OPENAPI, port=port, host=host)[1])["paths"]
    for path, methods in openapi(undocumented=True)["paths"].items():
        if "get" in methods:
            status, text = fetch(machine, re.sub("{.*?}", "payroll", path), port=port, host=host)
            assert "payroll" not in text
            is_absent = path not in served and "no API endpoint at" in text
            if status != 401 and not is_absent:
                public.add(path.removeprefix("/api/v3"))
    expected = {"/healthz", "/openapi.json", "/discovery/clusters", "/sign-in", "/sign-in/oidc"}
    assert public == expected | ({"/readyz", "/metrics"} if port == "internal" else set())


@pytest.mark.parametrize("server_name", [API, "127.0.0.1"])
def test_the_installer_is_served_at_an_address_with_any_certificate(
    machine: InstalledMachine, server_name: str
) -> None:
    address = {"host": machine.address}
    assert fetch(machine, WHEEL_PATH, address, host=server_name)[0] == 200
    assert fetch(machine, OPENAPI, address, host=server_name)[0] in (404, 421)


def test_a_tenant_sees_only_its_own_placements(
    machine: InstalledMachine, callers: dict[str, Headers]
) -> None:
    for name, pinned in (("platform", True), ("acme", True), ("globex", False)):
        _, text = fetch(machine, "/api/v3/discovery/owner?app=payroll", callers[name])
        assert json.loads(text)["pinned"] is pinned
    assert json.loads(fetch(machine, "/api/v3/hosts", callers["globex"])[1])["hosts"] == []


def test_credentials_need_https(machine: InstalledMachine, callers: dict[str, Headers]) -> None:
    path, token = "/api/v3/whoami", callers["platform"]
    forwarded = {**token, "x-forwarded-proto": "https"}
    for status, text in (
        fetch(machine, path, token, port="http"),
        fetch(machine, path, callers["invalid"], port="http"),
        fetch(machine, path, forwarded, port="http"),
        fetch(machine, path, token, port="http", source=PROXY),
        fetch(machine, path, {**token, "x-forwarded-proto": "http"}, source=PROXY),
        fetch(machine, "/api/v3/join", port="http", body='{"token": "secret"}'),
    ):
        assert status == 403
        assert json.loads(text)["error"]["reason"] == "https_required"
    assert fetch(machine, path, forwarded, port="http", source=PROXY)[0] == 200
    assert fetch(machine, "/api/v3/discovery/clusters", port="http")[0] == 200


def test_the_peer_port_serves_the_api_but_no_apps(
    machine: InstalledMachine, callers: dict[str, Headers]
) -> None:
    assert fetch(machine, "/", host=APP, port="peers")[0] == 404
    assert fetch(machine, "/", {"x-smartgw-forward": "v1"}, host=APP, port="peers")[0] == 404
    assert fetch(machine, "/api/v3/whoami", callers["acme"], port="peers")[0] == 200


def test_stalled_handshakes_do_not_block_a_joining_host(machine: InstalledMachine) -> None:
    head = (
        b"POST %b HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\nUpgrade: %b\r\n"
        b"Content-Length: 500\r\n\r\n" % (TUNNEL_PATH, PROTOCOL)
    )
    with ExitStack() as stack:
        for number in range(700):  # more than both workers accept
            source = f"127.1.{number // 200}.{1 + number % 200}"
            stack.enter_context(connect(machine, "http", source)).sendall(head)
        newcomer = stack.enter_context(connect(machine, "peers", "127.0.3.1"))
        newcomer.sendall(head + bytes(500))
        # Its message is examined, instead of being turned away with 503.
        assert newcomer.recv(12) == b"HTTP/1.1 400"


def test_invalid_tokens_do_not_lock_out_valid_ones_at_the_same_address(
    machine: InstalledMachine, callers: dict[str, Headers]
) -> None:
    limits = ("rate_limits.api_requests", "rate_limits.service_requests")
    path = "/api/v3/whoami"
    assert machine.run("config", "set", *(f"{name}=20" for name in limits))[0] == 0
    try:
        token = machine.api.post("/api/v3/tokens", {"name": "unused"})["token"]
        # One connection, so that all requests reach the same worker.
        with closing(HTTPConnection(API)) as connection:
            connection.sock = connect(machine, "https", "127.0.4.1")

            def status(headers: Headers) -> int:
                connection.request("GET", path, headers=headers)
                response = connection.getresponse()
                response.read()
                return response.status

            wait_until(lambda: status(callers["invalid"]) == 429)
            for name in ("invalid", "acme"):
                assert 429 in [status(callers[name]) for _ in range(25)]
            assert status({"authorization": f"Bearer {token}"}) == 200
    finally:
        assert machine.run("config", "unset", *limits)[0] == 0


@pytest.mark.extended
def test_concurrent_requests_to_a_new_machine_generate_one_document(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(COUNT_GENERATIONS)
    with InstalledMachine(tmp_path, env={"PYTHONPATH": str(tmp_path)}) as machine:
        machine.init()
        with ThreadPoolExecutor(12) as executor:
            requests = [executor.submit(fetch, machine, OPENAPI, port="http") for _ in range(12)]
        assert {request.result()[0] for request in requests} == {200}
    assert (tmp_path / "generations").read_text().split() == ["started"]
