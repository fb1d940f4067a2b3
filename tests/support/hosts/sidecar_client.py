"""Starts a sidecar and talks to it the way a gateway does."""

from collections.abc import Iterator
from contextlib import contextmanager

from smartgw_hosts.protocol import challenge
from tests.support.hosts.challenges import ask, proves
from tests.support.hosts.sidecars import Running, sidecar
from tests.support.raw_http import Downstream
from tests.support.upstreams import (
    Script,
    Upstream,
    serve,
)

GET = b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n"


@contextmanager
def front(script: Script = serve, connections: int = 100) -> Iterator[tuple[Upstream, Running]]:
    """Run an app with a sidecar in front of it."""
    app = Upstream(script)
    try:
        with sidecar(app.port, connections=connections) as running:
            yield app, running
    finally:
        app.close()
    assert app.errors == []


def prove(client: Downstream) -> None:
    """Assert that the sidecar still answers challenges on this connection."""
    asked = ask()
    client.send(challenge.request(asked))
    answer = client.answer("POST")
    assert proves(asked, answer.status, answer.body)
