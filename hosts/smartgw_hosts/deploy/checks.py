"""Decides whether a new version of an app may replace the one that a host is serving."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from smartgw_hosts.deploy.app_check import CheckResult, check_app
from smartgw_hosts.deploy.verdict import decide
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.upstream import AppPool
lazy from smartgw_hosts.deploy.comparison import compare

DEPLOY_TIMEOUT: Final = 60.0
_CHECK_SECONDS: Final = 0.25


class BrokenVersion(Exception):
    """The new version must not replace the old one. The message says why."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Checks:
    """What a new version must pass.

    Attributes:
        timeout: How many seconds it has to pass its health check, and then to answer a read.
        skip_comparison: Whether its health check is enough.
        url: The app's public URL, or "" if it has none.
        is_public: Whether anyone can reach all of the app. Otherwise, it may trust whoever gets
            past the gateway, and act on links that no crawler could follow.
    """

    timeout: float = DEPLOY_TIMEOUT
    skip_comparison: bool = False
    url: str = ""
    is_public: bool = False


async def verify(
    old: AppPool | None, new: AppPool, checks: Checks, say: Callable[[str], None]
) -> None:
    """Return once a version may get all requests. Raises BrokenVersion.

    Without an `old` version, the new one is judged as if the old one were down.
    """
    await _require_health(new, checks.timeout, say)
    if not checks.skip_comparison:
        await _require_good_answers(old, new, checks, say)
        # A cold version may still be too busy with those reads to pass its health check.
        await _require_health(new, checks.timeout, say)


async def _require_health(new: AppPool, timeout: float, say: Callable[[str], None]) -> None:
    assert new.provider is not None
    result = await wait_for_app(new.provider, timeout, say, http2=new.http2)
    if result.fix:
        raise BrokenVersion(check_failure(result, timeout))


async def _require_good_answers(
    old: AppPool | None, new: AppPool, checks: Checks, say: Callable[[str], None]
) -> None:
    provider = new.provider
    assert provider is not None
    has_health_check = provider.check is not None
    seen = "has passed its health check" if has_health_check else "accepts connections"
    say(f"{provider.address} {seen}. Trying it with a few requests of the host's own.")
    timeout = max(checks.timeout, provider.check_timeout)
    try:
        reads = await compare(
            old, new, url=checks.url, timeout=timeout, follows_links=checks.is_public
        )
    except ModuleNotFoundError as error:
        raise BrokenVersion(
            f"comparing versions over HTTP/2 needs {error.name}; install the extra `tunnel`, or "
            "add --skip-comparison"
        ) from None
    if not checks.is_public:
        say(
            "Tried only / and none of its links, because the host's requests bypass the gateway's "
            "guards. Links are tried only if the host has one app, and all of it is public. To "
            "test more, give --upstream-check a path that fails when the app is broken."
        )
    verdict = decide(reads, has_health_check=has_health_check)
    if not verdict.is_accepted:
        raise BrokenVersion(
            f"the new version at {provider.address} {verdict.text}; see the app's log, or add "
            "--skip-comparison if this is intended"
        )
    say(f"{provider.address} {verdict.text}.")


async def wait_for_app(
    provider: Provider, timeout: float, say: Callable[[str], None], *, http2: bool = False
) -> CheckResult:
    """Check an app until it passes or `timeout` seconds are over, and return the last result."""
    deadline = time.monotonic() + timeout
    result = await check_app(provider, http2=http2)
    if result.fix and timeout:
        say(f"Waiting up to {timeout:g} s for {provider.address} to pass its check.")
    while result.fix and time.monotonic() < deadline:
        await asyncio.sleep(_CHECK_SECONDS)
        result = await check_app(provider, http2=http2)
    return result


def check_failure(result: CheckResult, timeout: float) -> str:
    """Describe a check that has kept failing."""
    reason = f"{result.text}; {result.fix}"
    return f"the new version did not pass its check within {timeout:g} s: {reason}"
