"""Over real sockets: well-behaved and misbehaving Python plugins."""

import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.proxy.plugins.python.circuit import CIRCUIT_SECONDS, MAX_FAILURES, Circuit
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.generations import metric
from tests.support.gateways.plugin_gateway import FAILING_PLUGINS, PluginGateway
from tests.support.paths import REPO
from tests.support.processes.servers import WAIT_TIMEOUT

TEMPLATE = REPO / "infra/plugins/template.py"


@pytest.fixture(scope="module")
def plugged(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    """A gateway with a generous plugin timeout, a low memory limit and one connection per host."""
    settings = {
        "upstream": {"max_connections_per_host": 1},
        "plugins": {"max_memory_bytes": 128 << 20},
    }
    with PluginGateway(tmp_path_factory.mktemp("python"), settings) as plugged:
        yield plugged


@pytest.fixture(scope="module")
def strict(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PluginGateway]:
    """A gateway with a short plugin timeout and the misbehaving plugins installed."""
    with PluginGateway(tmp_path_factory.mktemp("bad"), timeout=0.2) as strict:
        for name, text in FAILING_PLUGINS.items():
            if text:
                (strict.plugin_dir / f"{name}.py").write_text(text)
        yield strict


def python(name: str, **extra: Any) -> dict[str, Any]:
    """Return the plugin list entry for a Python plugin."""
    return {"python": {"file": f"{name}.py", **extra}}


@pytest.mark.smoke
def test_template_plugin(plugged: PluginGateway) -> None:
    """A plugin can modify or answer a request, and also sees responses and errors."""
    (plugged.plugin_dir / "template.py").write_bytes(TEMPLATE.read_bytes())
    host = plugged.app([python("template", settings={"key": "k"}), {"compress": {}}])
    answer = plugged.gateway.request(host.hostname, "/item/7?a", "GET")
    assert (answer.status, answer.body) == (403, b"The key is missing.\n")
    answer = plugged.gateway.request(
        host.hostname, "/item/7?a", "POST", "X-Key: k", body=b"x" * 90_000
    )
    echoed = json.loads(answer.body)
    fields = {name.lower(): value for name, value in echoed["headers"]}
    assert echoed["body"] == 90_000
    assert fields["x-client"] == "127.0.0.1"
    assert "x-key" not in fields
    assert answer.header("x-served") == "POST 200"
    host.upstream.kill()
    answer = plugged.gateway.request(host.hostname, "/item/7", "POST", "X-Key: k")
    assert answer.status == 502
    assert answer.body == b"Sorry, this did not work: upstream_refused\n"


def test_plugin_sees_route_and_variables(plugged: PluginGateway) -> None:
    """A plugin sees the route and its variables, and can change the request target."""
    (plugged.plugin_dir / "tell.py").write_text(
        "def before_request(request):\n"
        " name = f'/{request.scheme}/{request.route}/{request.variables[\"id\"]}'\n"
        " request.target = name + request.target"
    )
    match = [{"path": "/item/{id}"}]
    host = plugged.app({"routes": [{"name": "r", "match": match, "plugins": [python("tell")]}]})
    plugged.gateway.request(host.hostname, "/item/7?a")
    assert host.upstream.requests[-1].raw_target == b"/http/r/7/item/7?a"


@pytest.mark.parametrize(("mebibytes", "status"), [(1, 201), (150, 507)])
def test_the_memory_limit_is_configurable(
    plugged: PluginGateway, mebibytes: int, status: int
) -> None:
    """Both allocations would fit within the default limit."""
    name = f"allocate{mebibytes}"
    (plugged.plugin_dir / f"{name}.py").write_text(
        "def before_request(request):\n"
        f" try: bytes({mebibytes} << 20)\n"
        " except MemoryError: return request.answer(507)\n"
        " return request.answer(201)"
    )
    assert plugged.gateway.request(plugged.app([python(name)]).hostname).status == status


@pytest.mark.extended
def test_a_plugin_does_not_inherit_the_collector_credentials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "authorization=s3cret")
    with PluginGateway(tmp_path) as plugged:
        (plugged.plugin_dir / "peek.py").write_text(
            "import os\ndef before_request(request):\n"
            " return request.answer(409 if 's3cret' in str(os.environ) else 201)"
        )
        assert plugged.gateway.request(plugged.app([python("peek")]).hostname).status == 201


def test_changed_plugin_file_is_reloaded(plugged: PluginGateway) -> None:
    """A change to a plugin file takes effect without a restart."""
    file = plugged.plugin_dir / "news.py"
    file.write_text("def before_request(request): return request.answer(201)")
    host = plugged.app([python("news")])
    assert plugged.gateway.request(host.hostname).status == 201
    file.write_text("def before_request(request): return request.answer(202)")
    wait_until(lambda: plugged.gateway.request(host.hostname).status == 202)


@pytest.mark.parametrize("name", FAILING_PLUGINS)
@pytest.mark.expected_traceback(r"python/interpreter\.py")
def test_failing_plugin_blocks_requests(strict: PluginGateway, name: str) -> None:
    """A plugin that times out, crashes, raises or is missing results in a 503, and the app
    gets no request.
    """
    host = strict.app_with_failing_plugin(name)
    for _ in range(2):
        answer = strict.gateway.request(host.hostname)
        assert (answer.status, strict.reason(answer.body)) == (503, "plugin_failed")
    assert host.upstream.requests == []
    passing = strict.app_with_failing_plugin(name, on_failure="pass")
    assert strict.gateway.request(passing.hostname).status == 200


@pytest.mark.expected_traceback("PermissionError")
def test_a_response_waits_for_its_plugin(plugged: PluginGateway) -> None:
    """A long response arrives intact, and no response is delivered if the plugin fails."""
    text = bytes(range(256)) * 4_000

    def long_response(connection: Connection, request: Request) -> None:
        connection.send(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: X-End\r\n\r\n")
        connection.send(b"%x\r\n%b\r\n0\r\nX-End: 1\r\n\r\n" % (len(text), text))

    (plugged.plugin_dir / "late.py").write_text(
        "import time\ndef response(request, response):\n"
        " time.sleep(0.02)\n response.headers['x-late'] = '1'\n"
        " if request.path == '/secret': raise PermissionError"
    )
    host = plugged.app([python("late")], per_request(long_response))
    answer = plugged.gateway.request(host.hostname, "/", "GET", "TE: trailers")
    assert (answer.status, answer.body, answer.trailers) == (200, text, [(b"X-End", b"1")])
    assert answer.header("x-late") == "1"
    answer = plugged.gateway.request(host.hostname, "/secret")
    assert (answer.status, plugged.reason(answer.body)) == (503, "plugin_failed")


def test_disconnected_clients_free_their_queue_slots(plugged: PluginGateway) -> None:
    """Up to 100 requests may wait for a plugin, not counting disconnected clients."""
    busy = BlockingPlugin(plugged, "busy", "before_request")
    host = plugged.app([python("busy")])
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode()
    clients = [plugged.gateway.downstream() for _ in range(110)]
    for client in clients[:100]:
        client.send(request)
    busy.wait()
    wait_until(lambda: in_flight(plugged) >= 100)
    for client in clients[:100]:
        client.close()
    wait_until(lambda: in_flight(plugged) < 10)
    for client in clients[100:]:
        client.send(request)
    wait_until(lambda: in_flight(plugged) >= 10)
    busy.run_step()
    assert {client.read_response().status for client in clients[100:]} == {200}
    for client in clients[100:]:
        client.close()


def in_flight(plugged: PluginGateway) -> int:
    """Return the number of in-flight requests."""
    return int(metric(plugged.gateway, "smartgw_requests_in_flight"))


def test_plugin_response_without_a_body(plugged: PluginGateway) -> None:
    """A 204 is sent without a body, which a client would read as the next response (RFC 9112
    6.3).
    """
    (plugged.plugin_dir / "none.py").write_text(
        "def before_request(request): return request.answer(204, 'HTTP/1.1 299 Other\\r\\n\\r\\n')"
    )
    host = plugged.app([python("none")])
    with plugged.gateway.downstream() as client:
        for _ in range(2):
            client.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
            assert client.read_response().status == 204


class BlockingPlugin:
    """A plugin whose hook blocks until it is released."""

    def __init__(self, plugged: PluginGateway, name: str, function: str) -> None:
        self._started_file = plugged.plugin_dir / f"{name}.begun"
        self._release_file = plugged.plugin_dir / f"{name}.free"
        (plugged.plugin_dir / f"{name}.py").write_text(
            f"import os, time\ndef {function}(*_):\n open({str(self._started_file)!r}, "
            "'w').close()\n"
            f" while not os.path.exists({str(self._release_file)!r}): time.sleep(0.005)"
        )

    def wait(self) -> None:
        """Wait until the hook is called."""
        wait_until(self._started_file.exists)

    def run_step(self) -> None:
        """Let the current call and all later calls return."""
        self._release_file.touch()


def test_rejected_request_is_never_resumed(plugged: PluginGateway) -> None:
    """A request stays rejected even if one plugin admits it while another handles
    the error.
    """
    first, last = (
        BlockingPlugin(plugged, "first", "before_request"),
        BlockingPlugin(plugged, "last", "error"),
    )
    host = plugged.app([{"body_limit": {"max_bytes": 9}}, python("last"), python("first")])
    with plugged.gateway.downstream() as client:
        head = f"PUT / HTTP/1.1\r\nHost: {host.hostname}\r\nTransfer-Encoding: chunked\r\n\r\n"
        client.send(head.encode(), b"5\r\nhello\r\n")
        first.wait()
        client.send(b"5\r\nworld\r\n0\r\n\r\n")
        last.wait()
        first.run_step()
        assert (
            plugged.gateway.request(host.hostname).status == 200
        )  # queued behind the first request at the same plugin
        last.run_step()
        assert client.read_response("PUT").status == 413
    assert [request.method for request in host.upstream.requests] == ["GET"]


def test_timed_out_request_is_never_sent(plugged: PluginGateway) -> None:
    """A queued write that got a 503 is not sent while a plugin is handling that error."""
    unblock = threading.Event()

    def slow(connection: Connection, request: Request) -> None:
        unblock.wait(WAIT_TIMEOUT)
        connection.reply()

    error = BlockingPlugin(plugged, "queue", "error")
    timeout_route = {
        "name": "late",
        "match": [{"path": "/late"}],
        "plugins": [{"timeout": {"seconds": 1}}],
    }
    rules = {"plugins": [python("queue")], "routes": [timeout_route, {"name": "all"}]}
    host = plugged.app(rules, per_request(slow))
    with plugged.gateway.downstream() as holder, plugged.gateway.downstream() as client:
        holder.send(f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        wait_until(lambda: len(host.upstream.requests) == 1)
        client.send(f"POST /late HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        error.wait()
        unblock.set()
        assert holder.read_response().status == 200
        assert plugged.gateway.request(host.hostname).status == 200
        error.run_step()
        answer = client.read_response("POST")
    assert (answer.status, answer.header("x-smartgw-request-sent")) == (503, "none")
    assert [request.method for request in host.upstream.requests] == ["GET", "GET"]


def test_concurrent_requests(plugged: PluginGateway) -> None:
    """Each concurrent request gets its own result."""
    (plugged.plugin_dir / "echo.py").write_text(
        "def before_request(request): return request.answer(200, request.target)"
    )
    host = plugged.app([python("echo")])
    plugged.gateway.request(host.hostname)
    clients = [plugged.gateway.downstream() for _ in range(50)]
    for number, client in enumerate(clients):
        client.send(f"GET /{number} HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
    for number, client in enumerate(clients):
        assert client.read_response().body == f"/{number}".encode()
        client.close()


def test_plugin_circuit_breaker() -> None:
    """After five failures in 10 s, the plugin is not called for 10 s."""
    circuit = Circuit()
    assert [circuit.record_failure(11.0 * n) for n in range(MAX_FAILURES + 2)] == [False] * (
        MAX_FAILURES + 2
    )
    assert [circuit.record_failure(99.0 + n) for n in range(MAX_FAILURES)] == [False] * 4 + [True]
    assert circuit.is_open(103.0 + CIRCUIT_SECONDS - 0.1)
    assert not circuit.is_open(103.0 + CIRCUIT_SECONDS)


@pytest.mark.expected_traceback("KeyError: 'a'")
def test_plugin_errors_in_one_app_do_not_affect_another(plugged: PluginGateway) -> None:
    """A plugin that raises for one app still works for another app."""
    (plugged.plugin_dir / "shared.py").write_text(
        "def before_request(request): request.settings['a']"
    )
    bad, good = (
        plugged.app([{"python": {"file": "shared.py", "settings": settings}}])
        for settings in ({}, {"a": 1})
    )
    assert {plugged.gateway.request(bad.hostname).status for _ in range(MAX_FAILURES + 1)} == {503}
    assert plugged.gateway.request(good.hostname).status == 200
