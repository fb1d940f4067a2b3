"""Starts a sidecar and talks to it the way a gateway does."""

from collections.abc import Iterator
from contextlib import contextmanager

from smartgw_hosts.protocol import challenge
from tests.support.apps.upstreams import (
    Script,
    Upstream,
    serve,
)
from tests.support.clients.raw_http import Downstream
from tests.support.hosts.challenges import is_valid_proof, new_challenge
from tests.support.hosts.sidecars import RunningSidecar, sidecar

GET = b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n"


@contextmanager
def app_with_sidecar(
    script: Script = serve, connections: int = 100
) -> Iterator[tuple[Upstream, RunningSidecar]]:
    """Run an app with a sidecar in front of it."""
    app = Upstream(script)
    try:
        with sidecar(app.port, connections=connections) as running:
            yield app, running
    finally:
        app.close()
    assert app.errors == []


def assert_answers_challenge(client: Downstream) -> None:
    """Assert that the sidecar still answers challenges on this connection."""
    asked = new_challenge()
    client.send(challenge.request(asked))
    response = client.read_response("POST")
    assert is_valid_proof(asked, response.status, response.body)
