"""Decides whether a new version of an app may replace the one that a host is serving."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from smartgw_hosts.sidecar.app_check import CheckResult, check_app
from smartgw_hosts.sidecar.provider import Provider
from smartgw_hosts.sidecar.switch import BrokenVersion, SwitchablePool
from smartgw_hosts.sidecar.upstream import AppPool

DEPLOY_TIMEOUT: Final = 60.0
_CHECK_SECONDS: Final = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class Checks:
    """What a new version must pass.

    Attributes:
        timeout: How many seconds it has for that.
        skip: Whether it is accepted without any check.
    """

    timeout: float = DEPLOY_TIMEOUT
    skip: bool = False


async def verify(
    pool: SwitchablePool, new: AppPool, checks: Checks, say: Callable[[str], None]
) -> None:
    """Return once a version may get all requests. Raises BrokenVersion."""
    assert new.provider is not None
    assert pool.current.provider is not None
    address, timeout = new.provider.address, checks.timeout
    if not checks.skip:
        result = await wait_for_app(new.provider, timeout, say)
        if result.fix:
            raise BrokenVersion(check_failure(result, timeout))
    pool.start_checks(new)
    await new.first_result.wait()
    if checks.skip:
        return
    if not new.ready:
        raise BrokenVersion(f"the new version at {address} passed its check only briefly")
    if address == pool.current.provider.address:
        return  # only the health check has changed
    text = f"{address} has passed its check. Trying it with the next requests."
    try:
        tried = await pool.try_out(new, timeout, on_start=lambda: say(text))
    except BrokenVersion as error:
        raise BrokenVersion(f"the new version at {address} {error}") from None
    if not tried:
        say(f"No request has tested {address}, so check the app yourself.")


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
