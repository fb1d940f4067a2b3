"""Tests for credential validation and for loading issuer keys."""

import asyncio
import json
import logging
import stat
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web

from smartgw.base.jwks import MAX_JWKS_BYTES, parse_keys
from smartgw.control.api.authentication import MIN_RELOAD_SECONDS, Credentials, IssuerKeys, Operator
from smartgw.proxy.auth.jwt import CredentialRefusal, Role
from smartgw.proxy.auth.verified_tokens import trusted_issuer, verify_and_cache
from smartgw.settings.sections.auth import AuthConfig
from tests.support.api import issuer as issuing
from tests.support.api.server import serving


@asynccontextmanager
async def credentials(auth: AuthConfig) -> AsyncIterator[Credentials]:
    verifier = Credentials(auth, Operator())
    verifier.start()
    try:
        yield verifier
    finally:
        await verifier.stop()


async def eventually(condition: Callable[[], object]) -> None:
    for _ in range(500):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise AssertionError("not within 5 s")


@pytest.mark.parametrize("kind", issuing.forged_credentials())
async def test_only_service_credentials_are_accepted(kind: str) -> None:
    """Control takes service credentials only, sessions are refused too."""
    async with credentials(issuing.auth()) as verifier:
        assert await verifier.service(issuing.forged_credentials()[kind], internal=True) is None
        assert sum(verifier.refused.values()) == 1
        service = await verifier.service([f"Bearer {issuing.token()}"], internal=False)
        assert service is not None
        assert (service.role, service.subject) == (Role.SERVICE, "tests")


async def test_a_session_is_known_where_sessions_may_call() -> None:
    """Sessions and services are tokens of the configured issuers."""
    async with credentials(issuing.auth()) as verifier:
        caller = await verifier.caller([f"Bearer {issuing.token('session', sid='s1')}"])
        assert caller is not None
        assert (caller.role, caller.session_id) == (Role.SESSION, "s1")
        assert verifier.refused.total() == 0


async def test_tokens_are_never_logged(caplog: pytest.LogCaptureFixture) -> None:
    """A rejection is counted and logged by reason, without any part of the token."""
    caplog.set_level(logging.DEBUG)
    async with credentials(issuing.auth()) as verifier:
        for fields in issuing.forged_credentials().values():
            await verifier.service(fields, internal=True)
    assert "expired" in caplog.text
    for fields in issuing.forged_credentials().values():
        for part in ".".join(fields).removeprefix("Bearer ").split("."):
            assert len(part) < 8 or part not in caplog.text


async def test_missing_credentials_are_not_reported_as_malformed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Missing credentials have their own reason and are not logged as a warning."""
    caplog.set_level(logging.INFO, "smartgw.control.api.authentication")
    async with credentials(issuing.auth()) as verifier:
        for internal in (True, False):
            assert await verifier.service([], internal=internal) is None
        assert await verifier.caller([]) is None
        assert verifier.refused[CredentialRefusal.MISSING] == verifier.refused.total() == 3
        logged = [(record.levelname, record.getMessage()) for record in caplog.records]
        assert logged == [("INFO", "API: rejected a credential: missing")]
        await verifier.caller(["Basic x"])
        assert caplog.records[-1].levelname == "WARNING"
        assert "malformed" in caplog.records[-1].getMessage()


async def test_without_issuers_only_the_operator_is_accepted() -> None:
    """The API is closed by default, so every token is rejected without issuers."""
    async with credentials(AuthConfig()) as verifier:
        assert await verifier.service([f"Bearer {issuing.token()}"], internal=True) is None
        assert verifier.refused[CredentialRefusal.UNKNOWN_ISSUER] == 1


# ---- the operator ----


async def test_the_token_file_authenticates_the_operator(tmp_path: Path) -> None:
    """The local operator token is valid only on the internal listener."""
    async with credentials(AuthConfig()) as verifier:
        verifier.operator.write([tmp_path / "state"], "127.0.0.1:9080")
        path = verifier.operator.path
        assert path is not None
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
        written = json.loads(path.read_text())
        assert written["endpoint"] == "127.0.0.1:9080"
        field = f"Bearer {written['token']}"
        assert await verifier.service([field], internal=True) == verifier.operator.caller
        assert await verifier.service([field], internal=False) is None
        for invalid_headers in ([], [field[:-1]], [field + "x"], [field, field], ["Bearer \udcff"]):
            assert await verifier.service(invalid_headers, internal=True) is None
        verifier.operator.remove()
        assert not path.exists()


def test_the_next_generations_token_file_is_preserved(tmp_path: Path) -> None:
    """An exiting generation does not delete the file that its successor wrote."""
    old, new = Operator(), Operator()
    old.write([tmp_path], "127.0.0.1:9080")
    new.write([tmp_path], "127.0.0.1:9080")
    old.remove()
    assert new.path is not None
    assert new.path.exists()
    assert not new.matches([f"Bearer {json.loads(new.path.read_text())['endpoint']}"])


def test_an_unwritable_directory_is_skipped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A full or read-only disk moves the token file elsewhere without failing startup."""
    (tmp_path / "file").touch()
    operator = Operator()
    folders = [tmp_path / "file", tmp_path / "none" / "none", tmp_path]
    operator.write(folders, "127.0.0.1:9080")
    assert operator.path == tmp_path / "operator.json"
    assert "cannot write the operator token file" in caplog.text


# ---- key sources ----


async def test_changed_keys_replace_the_previous_ones() -> None:
    """Keys rotate without a restart."""
    field = [f"Bearer {issuing.token(kid='k2')}"]
    async with credentials(issuing.auth()) as verifier:
        assert await verifier.service(field, internal=False) is None
        verifier.configure(issuing.auth("k1", "k2"))
        assert await verifier.service(field, internal=False)
        verifier.configure(issuing.auth("k1"))
        assert await verifier.service(field, internal=False) is None


class Endpoint:
    """A JWKS URL that has a configurable response and counts its requests."""

    def __init__(self) -> None:
        self.request_count = 0
        self.body = issuing.key_set("k1")
        self.status = 200

    async def answer(self, request: web.Request) -> web.Response:
        self.request_count += 1
        fields = {"Location": "/elsewhere"} if self.status == 302 else {}
        return web.Response(body=self.body, status=self.status, headers=fields)

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[str]:
        application = web.Application()
        application.router.add_get("/{any}", self.answer)
        async with serving(application) as address:
            yield f"http://{address}/jwks"


def auth_with_jwks_url(url: str) -> AuthConfig:
    return AuthConfig.model_validate(
        {"issuer": [{"issuer": issuing.NAME, "jwks_url": url, "roles": ["service", "session"]}]}
    )


async def test_an_unknown_key_triggers_a_rate_limited_fetch() -> None:
    """A rotated key works on first use, but clients cannot force constant fetches."""
    endpoint = Endpoint()
    async with endpoint.serving() as url, credentials(auth_with_jwks_url(url)) as verifier:
        await eventually(lambda: endpoint.request_count)
        (source,) = verifier._sources.values()
        await eventually(lambda: source.keys.named)
        now = source._last_read_at
        source._clock = lambda: now + MIN_RELOAD_SECONDS
        endpoint.body = issuing.key_set("k2")
        callers = await asyncio.gather(
            *(
                verifier.service([f"Bearer {issuing.token(kid='k2')}"], internal=False)
                for _ in range(9)
            )
        )
        assert all(callers)
        assert endpoint.request_count == 2
        for number in range(9):
            field = f"Bearer {issuing.token(kid=f'x{number}')}"
            assert await verifier.service([field], internal=False) is None
        assert endpoint.request_count == 2


@pytest.mark.parametrize(
    ("status", "body", "expected_error"),
    [
        (500, b"", "responded with status 500"),
        (302, issuing.key_set("k1"), "responded with status 302"),
        (200, b" " * (MAX_JWKS_BYTES + 1), "larger than"),
        (200, b"<html>", "not a JWK set"),
    ],
)
async def test_a_bad_jwks_response_keeps_the_previous_keys(
    status: int, body: bytes, expected_error: str
) -> None:
    """Redirects are not followed, and the response size is bounded."""
    endpoint = Endpoint()
    async with endpoint.serving() as url:
        source = IssuerKeys(issuing.NAME, None, url)
        await source.renew()
        keys = source.keys
        assert set(keys.named) == {"k1"}
        endpoint.status = status
        endpoint.body = body
        source._last_read_at = float("-inf")
        assert await source.renew()
        assert expected_error in source.error
        assert source.keys is keys
        await source.tasks.stop()


@pytest.mark.parametrize(
    ("changes", "expected_error"),
    [
        ({}, ""),
        ({"issuer": "https://evil.example"}, "reports a different issuer"),
        ({"jwks_uri": "http://evil.example/jwks"}, "has no https jwks_uri"),
        ({"jwks_uri": None}, "has no https jwks_uri"),
    ],
)
async def test_the_jwks_url_is_discovered_from_the_issuer(
    changes: dict[str, str], expected_error: str
) -> None:
    """The discovery document must name the same issuer, and keys require HTTPS."""

    async def describe(request: web.Request) -> web.Response:
        jwks = f"http://{request.host}/jwks"
        return web.json_response({"issuer": f"http://{request.host}", "jwks_uri": jwks, **changes})

    async def keys(request: web.Request) -> web.Response:
        return web.Response(body=issuing.key_set("k1"))

    application = web.Application()
    application.router.add_get("/.well-known/openid-configuration", describe)
    application.router.add_get("/jwks", keys)
    async with serving(application) as address:
        issuer = f"http://{address}"
        auth = AuthConfig.model_validate({"issuer": [{"issuer": issuer, "roles": ["caller"]}]})
        source = IssuerKeys(auth.issuer[0].issuer, None, None)
        assert await source.renew()
        assert expected_error in source.error
        assert bool(source.keys.named) == (not expected_error)
        await source.tasks.stop()


async def test_an_unreachable_jwks_url_is_reported() -> None:
    """An unavailable issuer is reported and blocks nothing."""
    source = IssuerKeys(issuing.NAME, None, "http://127.0.0.1:1/jwks")
    assert await source.renew()
    assert "cannot be fetched" in source.error
    assert not await source.renew()


async def test_a_reload_applies_new_issuers() -> None:
    """Issuers can change at run time, and unchanged issuers keep their keys."""
    field = [f"Bearer {issuing.token()}"]
    auth = issuing.auth()
    async with credentials(auth) as verifier:
        before = verifier._sources[issuing.NAME]
        verifier.configure(auth.model_copy(update={"max_clock_skew": 5.0}))
        assert verifier._sources[issuing.NAME] is before
        assert await verifier.service(field, internal=False)
        verifier.configure(AuthConfig())
        assert await verifier.service(field, internal=False) is None
        verifier.configure(auth)
        assert await verifier.service(field, internal=False)


async def test_only_an_unknown_key_announces_a_reload() -> None:
    reloads: list[str] = []
    async with credentials(issuing.auth("k1")) as verifier:
        for kid in ("k1", "k2"):
            await verifier.service(
                [f"Bearer {issuing.token(kid=kid)}"],
                internal=False,
                before_reload=partial(reloads.append, kid),
            )
    assert reloads == ["k2"]


async def test_a_token_is_verified_once_for_apps_and_the_api(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    auth, token = issuing.auth(), issuing.token("session", sid="cached")
    keys = parse_keys(issuing.key_set("k1"))
    for_apps = {issuing.NAME: trusted_issuer(auth.issuer[0], keys)}
    verify_and_cache(token, for_apps, auth.max_clock_skew)
    monkeypatch.delattr("smartgw.proxy.auth.jwt._verify_signature")
    async with credentials(auth) as verifier:
        assert await verifier.caller([f"Bearer {token}"]) is not None


@pytest.mark.parametrize(
    "change",
    [
        {"jwks": issuing.key_set("k2").decode()},
        {"jwks": issuing.key_set("k2").decode().replace('"k2"', '"k1"')},
        {"audience": "another"},
        {"roles": ["session"]},
        {"issuer": "https://another.example"},
    ],
    ids=["removed key", "replaced key", "audience", "roles", "issuer"],
)
async def test_a_cached_token_ends_with_the_trust_in_it(change: dict[str, object]) -> None:
    header = [f"Bearer {issuing.token()}"]
    issuer = issuing.auth().issuer[0].model_dump(exclude_unset=True)
    async with credentials(issuing.auth()) as verifier:
        assert await verifier.caller(header) is not None
        verifier.configure(AuthConfig.model_validate({"issuer": [issuer | change]}))
        assert await verifier.caller(header) is None


async def test_a_cached_token_expires_on_time(monkeypatch: pytest.MonkeyPatch) -> None:
    header = [f"Bearer {issuing.token()}"]
    async with credentials(issuing.auth()) as verifier:
        caller = await verifier.caller(header)
        assert caller is not None
        monkeypatch.setattr("time.time", lambda: caller.ends - 0.001)
        assert await verifier.caller(header) == caller
        monkeypatch.setattr("time.time", lambda: caller.ends)
        assert await verifier.caller(header) is None
        assert verifier.refused[CredentialRefusal.EXPIRED] == 1
