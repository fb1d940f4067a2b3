"""A host that is told to stop lets its answers end, for as long as another host serves its app."""

import json
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.apps.upstreams import Connection, Request, Upstream, per_request
from tests.support.cli.host import host
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.servers import WAIT_TIMEOUT, free_port


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    with InstalledMachine(tmp_path_factory.mktemp("m")) as started:
        started.init()
        yield started


@pytest.mark.parametrize("kind", ["tunnel", "direct"])
@pytest.mark.parametrize("other_stops", [False, True])
def test_answers_outlast_subscriptions_while_another_host_serves(
    machine: InstalledMachine, tmp_path: Path, kind: str, other_stops: bool
) -> None:
    app_id = f"{kind}-{other_stops:d}"
    finish = threading.Event()

    def respond(connection: Connection, request: Request) -> None:
        if request.raw_target == b"/":
            connection.reply(b"home")
            return
        media_type = b"text/csv" if request.raw_target == b"/export" else b"text/event-stream"
        head = b"HTTP/1.1 200 OK\r\nContent-Type: %b\r\nTransfer-Encoding: chunked\r\n\r\n"
        connection.send(head % media_type + b"1\r\na\r\n")
        finish.wait(4 * WAIT_TIMEOUT)
        connection.send(b"1\r\nz\r\n0\r\n\r\n")

    def start_host(name: str):
        app = stack.enter_context(closing(Upstream(per_request(respond))))
        listen = ("--listen", f"0.0.0.0:{free_port()}") if kind == "direct" else ()
        options = ("--join", token, "--id", f"{app_id}-{name}", "--shutdown-timeout=2s", *listen)
        process = stack.enter_context(host(app.address, *options, XDG_STATE_HOME=str(tmp_path)))
        assert process.stdout.readline()
        path = f"/api/v3/hosts/{app_id}-{name}"
        wait_until(lambda: machine.api.get(path)["state"] == "healthy")
        return process

    def begin(line: str) -> Downstream:
        client = stack.enter_context(Downstream((machine.address, machine.ports.http)))
        client.send(f"{line} HTTP/1.1\r\nHost: {app_id}.{DOMAIN}\r\n\r\n".encode())
        assert (client.head().status, client.chunk()) == (200, b"a")
        return client

    machine.api.put(f"/api/v3/apps/{app_id}", {"plain_http": True})
    code, output, errors = machine.run("invite", "host", "--app", app_id, "--uses=2", "--json")
    assert code == 0, errors
    token = json.loads(output)["join"]
    with ExitStack() as stack:
        stack.callback(finish.set)
        first = start_host("first")
        subscription, *answers = map(begin, ("GET /events", "POST /chat", "GET /export"))
        second = start_host("second")
        first.terminate()
        assert subscription.read_to_end() == b""
        if other_stops:
            second.terminate()
            assert [answer.read_to_end() for answer in answers] == [b"", b""]
        else:
            finish.set()
            assert [(answer.chunk(), answer.chunk()) for answer in answers] == [(b"z", b"")] * 2
        assert first.wait(WAIT_TIMEOUT) == 0
        cut = "2 unfinished answers and " * other_stops + "1 WebSocket or event stream"
        assert f"cut off {cut}" in first.stderr.read()
        finish.set()
