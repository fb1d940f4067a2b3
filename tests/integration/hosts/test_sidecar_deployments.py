"""Tests that a host with several model servers routes each call by its deployment."""

from contextlib import ExitStack

import pytest

from smartgw_hosts.sidecar.model_servers import ANY_DEPLOYMENT, read_server
from tests.support.apps.upstreams import Connection, Script, Upstream
from tests.support.hosts.sidecars import sidecar


def respond_with(name: bytes) -> Script:
    """Return a script that answers with a name."""

    def script(connection: Connection) -> None:
        while True:
            connection.request()
            connection.reply(name)

    return script


def test_a_call_reaches_the_server_of_its_deployment() -> None:
    """A deployment without a server uses the app, and ownership is not checked."""
    with ExitStack() as stack:
        apps = [Upstream(respond_with(name)) for name in (b"app", b"canary", b"others")]
        for app in apps:
            stack.callback(app.close)
        url_template = f"http://{{id}}.localhost:{apps[2].port}"
        servers = dict(map(read_server, (f"canary=http://127.0.0.1:{apps[1].port}", url_template)))
        running = stack.enter_context(
            sidecar(apps[0].port, guarded=(("llama", "other"), ()), deployments=servers)
        )
        client = stack.enter_context(running.connect())
        for deployment, served in (
            ("canary", b"canary"),
            ("stable", b"others"),
            ("canary", b"canary"),
            ("x" * 64, b"app"),
            ("../x", b"app"),
            (None, b"app"),
        ):
            field = f"x-smartgw-deployment: {deployment}\r\n" if deployment else ""
            client.send(f"POST / HTTP/1.1\r\nHost: a\r\n{field}Content-Length: 0\r\n\r\n".encode())
            answer = client.read_response("POST")
            assert answer.body == served
            assert (b"x-smartgw-owner-unknown" in answer.head.lower()) == (deployment is None)


@pytest.mark.parametrize(
    "text", ["http://a:1", "a b=http://a:1", "a=ftp://a:1", "a=b", ANY_DEPLOYMENT]
)
def test_servers_are_read_strictly(text: str) -> None:
    """A server is either `ID=ADDRESS` or an address with an ID placeholder."""
    with pytest.raises(ValueError, match="must"):
        read_server(text)
