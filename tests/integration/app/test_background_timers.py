"""Tests that periodic tasks fire on their own. Their logic is tested elsewhere."""

import logging
from contextlib import closing

import pytest
from aiohttp import web

from smartgw.control.api import authentication
from smartgw.control.api.authentication import IssuerKeys
from smartgw_hosts.sidecar.http import HEAD_TIMEOUT
from smartgw_hosts.tunnel import agent, connection
from tests.support.api import issuer
from tests.support.api.server import serving
from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import wait_until
from tests.support.hosts.sidecars import sidecar
from tests.support.hosts.tunnels import FakeTunnelGateway, run_tunnel_host
from tests.support.state.state_stores import until


class JwksEndpoint:
    """A JWKS URL whose response a test can change."""

    def __init__(self, status: int = 200) -> None:
        self.status = status
        self.body = issuer.key_set("k1")
        self.application = web.Application()
        self.application.router.add_get("/jwks", self._respond)

    async def _respond(self, _request: web.Request) -> web.Response:
        return web.Response(body=self.body, status=self.status)


async def test_a_key_removed_from_a_jwks_url_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only polling notices a removed key, because a known key never triggers a fetch."""
    monkeypatch.setattr(authentication, "URL_POLL_SECONDS", 0.01)
    monkeypatch.setattr(authentication, "RETRY_SECONDS", 3_600.0)
    endpoint = JwksEndpoint()
    async with serving(endpoint.application) as address:
        source = IssuerKeys(issuer.NAME, jwks=None, url=f"http://{address}/jwks")
        source.start()
        try:
            await until(lambda: set(source.keys.named) == {"k1"})
            endpoint.body = issuer.key_set("k2")
            await until(lambda: set(source.keys.named) == {"k2"})
        finally:
            await source.tasks.stop()


async def test_a_failed_jwks_fetch_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """The retry does not wait for the regular polling interval."""
    monkeypatch.setattr(authentication, "RETRY_SECONDS", 0.01)
    endpoint = JwksEndpoint(status=503)
    async with serving(endpoint.application) as address:
        source = IssuerKeys(issuer.NAME, jwks=None, url=f"http://{address}/jwks")
        source.start()
        try:
            await until(lambda: source.error)
            endpoint.status = 200
            await until(lambda: set(source.keys.named) == {"k1"} and not source.error)
        finally:
            await source.tasks.stop()


def test_the_sidecar_times_out_an_incomplete_request() -> None:
    """The periodic sweep finds the expired deadline."""
    with (
        closing(Upstream(serve)) as app,
        sidecar(app.port) as running,
        running.connect() as client,
    ):
        client.send(b"GET / HT")
        running.wait_for_deadline(HEAD_TIMEOUT)
        running.clock.offset += 3_600
        assert client.read_response().status == 408


def test_a_host_replaces_a_tunnel_whose_pings_go_unanswered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A host replaces a tunnel whose pings go unanswered, even if it stays open."""
    gateway = FakeTunnelGateway()
    with closing(Upstream(serve)) as app, run_tunnel_host(gateway, app.port):
        monkeypatch.setattr(connection, "PING_SECONDS", 1.0)
        monkeypatch.setattr(connection, "REPLY_SECONDS", 1.0)
        monkeypatch.setattr(connection, "LINGER_SECONDS", 0.1)
        with gateway.tunnel():
            gateway.downstream().read_to_end()  # returns when the host closes the connection
            monkeypatch.undo()
        with gateway.tunnel() as replacement:
            assert replacement.read_response(replacement.request("/")).status == 200


def test_a_silent_tunnel_is_logged_as_lost_and_leaves_once_it_answers(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, agent.__name__)
    gateway = FakeTunnelGateway()
    with closing(Upstream(serve)) as app, run_tunnel_host(gateway, app.port):
        monkeypatch.setattr(connection, "PING_SECONDS", 0.2)
        monkeypatch.setattr(connection, "REPLY_SECONDS", 0.2)
        monkeypatch.setattr(connection, "LINGER_SECONDS", 600.0)
        with gateway.tunnel() as silent:
            wait_until(lambda: "lost all tunnels" in caplog.text)
            monkeypatch.undo()
            with gateway.tunnel():
                wait_until(lambda: "has accepted" in caplog.text.partition("lost all tunnels")[2])
                silent.receive_until(lambda: silent.goaway is not None)  # answers the PING
                assert silent.goaway is not None
