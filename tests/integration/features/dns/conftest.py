"""Fixtures that run `smartgw zones` against an in-process API."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.settings.sections.rate_limits import RateLimitsConfig
from tests.support.api import issuer as issuing
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.api.server import serving
from tests.support.api.zone_stores import with_zones


@pytest.fixture
async def gateway(request: pytest.FixtureRequest) -> AsyncIterator[FakeGateway]:
    """Yield a gateway that serves zones, with the rate limits from the test's parameter."""
    store, dns = with_zones()
    yield FakeGateway(
        store=store, dns=dns, rate_limits=getattr(request, "param", RateLimitsConfig())
    )
    await dns.stop()


@pytest.fixture
async def run(
    gateway: FakeGateway,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> AsyncIterator[Callable[..., Any]]:
    """Yield a function that runs a command as a service and returns code, stdout and stderr."""
    for name in ("TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"SMARTGW_{name}", raising=False)
    api, credentials = make_fake_api(gateway, issuing.auth())
    credentials.start()
    async with serving(api.internal("localhost")) as address:
        monkeypatch.setenv("SMARTGW_ENDPOINT", address)
        monkeypatch.chdir(tmp_path)
        (tmp_path / "service").write_text(issuing.token())
        (tmp_path / "session").write_text(issuing.token("session"))

        async def run(*args: str, token: str = "service") -> tuple[int, str, str]:
            token_args = ("--token-file", str(tmp_path / token))
            try:
                code = await asyncio.to_thread(main, (args[0], *token_args, *args[1:]))
            except SystemExit as end:
                code = int(end.code or 0)
            captured = capsys.readouterr()
            return code, captured.out, captured.err

        yield run
    await credentials.stop()
