"""Requests that wait for a password hash or the provider leave room for other callers."""

import json
import select
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from urllib.parse import parse_qs, urlencode, urlsplit

import bcrypt
import pytest

from smartgw.proxy.plugins.scrypt import MAX_BCRYPT_COST, hash_password
from tests.support.api import issuer as issuing
from tests.support.apps.upstreams import serve
from tests.support.clients.raw_http import Downstream
from tests.support.gateways.gateway import wait_until
from tests.support.gateways.tenant_gateways import Platform, run_platform
from tests.support.services.oidc import VERIFIER, ScriptedProvider, oidc_settings

API = "api.test"
FORM_PATH = "/sign-in/password"
HEADERS = ("X-Forwarded-Proto: https", f"Origin: https://{API}")
PASSWORD = "x" * 72
"""bcrypt ignores the rest of a password, so every suffix is another right one to hash."""
ATTEMPTS = 60
ADDRESSES = 5
GROUP_SHARE = 24


@pytest.fixture
def provider() -> Iterator[ScriptedProvider]:
    with ScriptedProvider() as provider:
        provider.approve()
        provider.responsive.clear()
        yield provider
        provider.responsive.set()


@pytest.fixture
def platform(provider: ScriptedProvider) -> Iterator[Platform]:
    with run_platform(
        hostnames=[API],
        dashboard={"public": True},
        proxy={"trusted_proxies": ["127.0.0.1/32"]},
        **oidc_settings(provider.issuer, [{"claim": "groups", "value": "ops"}]),
    ) as platform:
        yield platform


def private_app(platform: Platform, tenant: str, hashed: str) -> str:
    """Create a tenant's app with one user, and return the ticket of its sign-in form."""
    app_id = f"{tenant}-wiki"
    platform.call_ok("PUT", f"tenants/{tenant}", {})
    platform.call_ok("PUT", f"apps/{app_id}?wait=30", {"tenant": tenant})
    rules = {"plugins": [{"sign_in": {"users": {"anna": hashed}}}]}
    platform.call_ok("PUT", f"apps/{app_id}/rules?wait=30&force=true", rules)
    hostname = platform.cluster.host(serve, app_id).hostname
    redirect = platform.gateway.request(hostname, "/", "GET", "Accept: text/html", HEADERS[0])
    assert redirect.status == 302, redirect.body
    return parse_qs(urlsplit(redirect.header("location")).query)["request"][0]


def form(ticket: str, password: str) -> str:
    return urlencode({"request": ticket, "username": "anna", "password": password})


@contextmanager
def flood(
    platform: Platform, path: str, content_type: str, bodies: Sequence[str]
) -> Iterator[list[Downstream]]:
    """Post the bodies from a few addresses, and wait until the gateway is rejecting them."""
    with ExitStack() as stack:
        clients = [stack.enter_context(platform.gateway.downstream()) for _ in bodies]
        for number, (client, body) in enumerate(zip(clients, bodies, strict=True)):
            head = (
                f"POST {path} HTTP/1.1",
                f"Host: {API}",
                *HEADERS,
                f"X-Forwarded-For: 192.0.2.{number % ADDRESSES}",
                f"Content-Type: {content_type}",
                f"Content-Length: {len(body)}",
            )
            client.send("\r\n".join((*head, "", body)).encode())
        wait_until(lambda: len(answered(clients)) >= GROUP_SHARE)
        yield clients


def answered(clients: Sequence[Downstream]) -> list[Downstream]:
    readable = select.select([client.socket for client in clients], [], [], 0)[0]
    return [client for client in clients if client.socket in readable]


def assert_others_are_served(platform: Platform, ticket: str) -> None:
    gateway = platform.gateway
    token = f"Authorization: Bearer {issuing.token()}"
    assert gateway.request(API, "/api/v3/whoami", "GET", *HEADERS, token).status == 200
    body = form(ticket, PASSWORD).encode()
    assert gateway.request(API, FORM_PATH, "POST", *HEADERS, body=body).status == 303


def assert_bounded(clients: Sequence[Downstream]) -> None:
    """Check that the requests beyond the group's share were rejected instead of queued."""
    wait_until(lambda: len(answered(clients)) >= ATTEMPTS - GROUP_SHARE)
    responses = [client.read_response("POST") for client in answered(clients)]
    rejections = [response.body for response in responses if response.status == 429]
    assert any(b"waiting to be authenticated" in body for body in rejections)


def test_a_tenants_slow_hashes_block_only_its_own_sign_ins(platform: Platform) -> None:
    slow_hash = bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(MAX_BCRYPT_COST)).decode()
    slow = private_app(platform, "acme", slow_hash)
    other = private_app(platform, "globex", hash_password(PASSWORD.encode(), b"a" * 16))
    bodies = [form(slow, f"{PASSWORD}{number}") for number in range(ATTEMPTS)]
    with flood(platform, FORM_PATH, "application/x-www-form-urlencoded", bodies) as clients:
        assert_others_are_served(platform, other)
        assert len(answered(clients)) < ATTEMPTS, "the attack ended too early"
        assert_bounded(clients)


def test_a_silent_provider_blocks_only_the_sign_ins_that_need_it(platform: Platform) -> None:
    other = private_app(platform, "globex", hash_password(PASSWORD.encode(), b"a" * 16))
    body = json.dumps({"code": "abc", "code_verifier": VERIFIER, "redirect_uri": f"https://{API}/"})
    with flood(platform, "/api/v3/sign-in/oidc", "application/json", [body] * ATTEMPTS) as clients:
        assert_others_are_served(platform, other)
        assert_bounded(clients)
