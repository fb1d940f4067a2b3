"""A person has the same name at the gateway and in the app, and a program sends either password."""

import base64
from types import SimpleNamespace

import pytest

from smartgw.features.sign_in.data.gate import Gate
from smartgw.proxy.plugins.password_failures import MAX_FAILURES
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.transport.headers import first_value
from tests.support.in_process.local_plane import until
from tests.support.in_process.proxy import InProcessProxy


def sign_in(password, **settings):
    return {"sign_in": {"users": {"anna": hash_password(password, bytes(16))}, **settings}}


@pytest.fixture
async def gateway(monkeypatch):
    monkeypatch.setattr(
        "smartgw.proxy.plugins.password_checks.verify_password",
        lambda password, hashed: HASHES.get(password) == hashed,
    )
    gateway = InProcessProxy()
    gate = Gate(gateway.proxy, SimpleNamespace())
    gateway.proxy.set_sign_in_gate(lambda: gate)
    gateway.put_app("files", rules={"routes": ROUTES})
    front = {"routes": [{"name": "all", "to": "files"}], "upstreams": {"files": {"app": "files"}}}
    gateway.put_app("front", rules=front)
    yield gateway
    await gateway.proxy.filters.plugins.stop()


ROUTES = [
    {"name": "admin", "match": [{"prefix": "/admin"}], "plugins": [sign_in(b"admin")]},
    {"name": "rest", "plugins": [sign_in(b"staff", exempt=["/dav"])]},
]
HASHES = {
    password: route["plugins"][0]["sign_in"]["users"]["anna"]
    for password, route in zip((b"admin", b"staff"), ROUTES, strict=True)
}


async def arrives(gateway, password, app="files", path="/dav"):
    """Return whether the app receives a password with a request that must be admitted."""
    header = "Basic " + base64.b64encode(f"anna:{password}".encode()).decode()
    exchange = gateway.exchange(app, {"Authorization": header}, request=f"GET {path}")
    exchange.downstream.client_address.scheme = b"https"
    gateway.proxy.accept(exchange)
    await until(lambda: exchange in gateway.host.received or exchange.downstream.status)
    assert exchange in gateway.host.received, exchange.downstream.body
    return first_value(exchange.request.lines, b"authorization") == header.encode()


@pytest.mark.parametrize("app", ["files", "front"])
async def test_the_app_receives_only_its_own_password(gateway, app):
    assert await arrives(gateway, "own", app)
    assert not await arrives(gateway, "staff", app)
    assert not await arrives(gateway, "admin", app)


async def test_guesses_are_limited_and_lock_nobody_out(gateway):
    results = [await arrives(gateway, f"guess {number}") for number in range(MAX_FAILURES)]
    assert results[0]
    assert not await arrives(gateway, "one too many")
    assert await arrives(gateway, "guess 0")
    assert not await arrives(gateway, "staff", path="/")
