"""Restarts of the only gateway and the only host under a real systemd, while streams are open."""

import contextlib
import socket
import ssl
import time
from collections.abc import Iterator

import pytest

from smartgw.transport.websocket import GOING_AWAY
from tests.support.apps.upstreams import (
    HANDSHAKE,
    Connection,
    Request,
    Upstream,
    accept_websocket,
    per_request,
)
from tests.support.guides.guide_packages import install_package
from tests.support.guides.reader import EXTERNAL_MARKS, Operator, new_operator
from tests.support.machines.internet import COMMAND_TIMEOUT, Job

pytestmark = [*EXTERNAL_MARKS, pytest.mark.alone, pytest.mark.needs("systemd-analyze")]

SHOP = "shop.apps.example.com"
MAX_INTERRUPTION_SECONDS = 15


def app(connection: Connection, request: Request) -> None:
    if request.header("upgrade"):
        accept_websocket(connection, request)
        connection.wait_closed(COMMAND_TIMEOUT)
    elif request.raw_target == b"/":
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
    else:
        # Neither response has a length, so only the way it ends shows that it is incomplete.
        is_download = request.raw_target == b"/download"
        kind = b"application/octet-stream" if is_download else b"text/event-stream"
        with contextlib.suppress(OSError):
            connection.send(b"HTTP/1.1 200 OK\r\nContent-Type: %b\r\n\r\n" % kind)
            while True:
                connection.send(bytes(100_000) if is_download else b"data: tick\n\n")
                time.sleep(0.2)


@pytest.fixture(scope="module")
def operator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    with new_operator(tmp_path_factory.mktemp("net")) as operator:
        operator.internet.add_systemd_machine("gw-1")
        install_package(operator, "gw-1")
        operator.install()
        with operator.internet.add_systemd_machine("shop-1").network.inside():
            upstream = Upstream(per_request(app))
        with contextlib.closing(upstream):
            operator.type("gw-1", "smartgw invite host --app shop")
            url = f"http://127.0.0.1:{upstream.port}"
            operator.type("shop-1", f"smartgw host {url} --join TOKEN --install")
            yield operator


def start_transfer(operator: Operator, path: str) -> Job:
    job = operator["laptop"].start(f"curl -sSN -D - -o /dev/null https://{SHOP}{path}")
    job.wait_for(" 200")
    return job


def open_websocket(operator: Operator) -> ssl.SSLSocket:
    with operator["laptop"].network.inside():
        plain = socket.create_connection((operator["gw-1"].address, 443), COMMAND_TIMEOUT)
    context = ssl.create_default_context(cafile=operator.internet.trust)
    websocket = context.wrap_socket(plain, server_hostname=SHOP)
    websocket.sendall(HANDSHAKE.format(hostname=SHOP).encode())
    assert websocket.recv(4096).startswith(b"HTTP/1.1 101")
    return websocket


def measure(operator: Operator, machine: str, line: str) -> tuple[float, list[str]]:
    """Run a command under traffic. Return the longest time without a response, and the errors."""
    job = operator[machine].start(line)
    last_response, longest, errors = time.monotonic(), 0.0, []
    while True:
        finished = job.process.poll() is not None
        page = operator.get(SHOP)
        longest = max(longest, time.monotonic() - last_response)
        if page == "ok":
            last_response = time.monotonic()
        else:
            errors.append(page)
        if (finished and page == "ok") or longest > 4 * MAX_INTERRUPTION_SECONDS:
            print(f"{line}: {longest:.1f} s without a response, {len(errors)} errors")
            job.finish()
            return longest, errors
        time.sleep(0.1)


@pytest.mark.parametrize(
    ("machine", "unit"), [("gw-1", "smartgw"), ("shop-1", "'smartgw-host@*'")], ids=["gw", "host"]
)
def test_a_restart_takes_seconds(operator: Operator, machine: str, unit: str) -> None:
    operator.wait_until_served({SHOP: "ok"})
    transfers = [start_transfer(operator, path) for path in ("/events", "/download")]
    with open_websocket(operator) as websocket:
        interruption, _ = measure(operator, machine, f"systemctl restart {unit}")
        assert websocket.recv(4096) == GOING_AWAY
    assert all(job.process.wait(COMMAND_TIMEOUT) != 0 for job in transfers)
    assert interruption < MAX_INTERRUPTION_SECONDS


def test_streams_survive_an_upgrade_but_do_not_delay_the_next_restart(operator: Operator) -> None:
    operator.wait_until_served({SHOP: "ok"})
    transfers = [start_transfer(operator, path) for path in ("/events", "/download")]
    _, errors = measure(operator, "gw-1", "smartgw upgrade && sleep 8")
    assert errors == []
    assert [job.process.poll() for job in transfers] == [None, None]
    interruption, _ = measure(operator, "gw-1", "systemctl restart smartgw")
    assert interruption < MAX_INTERRUPTION_SECONDS
