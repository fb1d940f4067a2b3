"""Asks the platform's verifier about hosts that no enrolment names (contract 13.5)."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Container
from typing import Final

import aiohttp

from smartgw.base.http_client import fetch
from smartgw.base.settings.core import Settings
from smartgw.features.tunnels.admission import not_enrolled
from smartgw.features.tunnels.settings import TunnelsConfig
from smartgw.features.tunnels.verified_hosts import HostClaim, VerifiedHosts
from smartgw_hosts.protocol.enrolment import Enrolment, check_patterns
from smartgw_hosts.protocol.ids import check_app_id
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.tasks import end
from smartgw_hosts.tunnel.opening import OpeningFault, OpeningRefused

_SECONDS: Final = 5.0
"""For an answer. The host waits for ten."""
_BYTES: Final = 65_536
_DENIALS: Final = frozenset((403, 404))

_log = logging.getLogger(__name__)


class _VerifierAway(Exception):
    """The verifier has not said yes or no."""


class HostVerifier:
    """`settings` returns the present settings."""

    def __init__(self, settings: Callable[[], Settings]) -> None:
        self._settings = settings
        self._hosts = VerifiedHosts()
        self._resolver = CachingResolver()
        self._asking: set[asyncio.Task[None]] = set()
        self._warn = RateLimitedLogger(60.0, _log)

    @property
    def is_set(self) -> bool:
        """Whether the settings name a verifier."""
        return self._settings().section(TunnelsConfig).verifier is not None

    def enrolment(self, host_id: str) -> Enrolment | None:
        """Return the enrolment of a host that the verifier has confirmed, or None."""
        return self._hosts.enrolment(host_id) if self.is_set else None

    async def verify(self, claim: HostClaim) -> Enrolment:
        """Return the enrolment of a host that wants to open a tunnel. Raises OpeningRefused."""
        hosts, found = self._hosts, None
        if hosts.counts(claim, time.monotonic()):
            found = hosts.enrolment(claim.host_id)
        else:
            try:
                found = await self._ask(claim)
            except _VerifierAway:
                if not hosts.counts(claim, time.monotonic(), away=True):
                    detail = "the verifier of hosts does not answer"
                    raise OpeningRefused(OpeningFault.STATE_UNAVAILABLE, detail) from None
                found = hosts.enrolment(claim.host_id)
        if found is None:
            raise not_enrolled()
        return found

    def renew(self, standing: Container[str]) -> None:
        """Ask again about hosts whose last yes is old. `standing` has those with tunnels."""
        if len(self._hosts) and self.is_set:
            for claim in self._hosts.due(standing, time.monotonic()):
                task = asyncio.create_task(self._ask_again(claim), name="verifier")
                self._asking.add(task)
                task.add_done_callback(self._asking.discard)

    async def stop(self) -> None:
        """Ask no more."""
        await end(*self._asking)

    async def _ask_again(self, claim: HostClaim) -> None:
        with contextlib.suppress(_VerifierAway):  # no tunnel ends for that
            await self._ask(claim)

    async def _ask(self, claim: HostClaim) -> Enrolment | None:
        """Ask about a host, and record the answer. Raises _VerifierAway."""
        try:
            apps = await self._answer(claim)
        except _VerifierAway as away:
            self._warn(logging.WARNING, "away", f"tunnels.verifier {away}; its last answers count")
            raise
        if apps is None:
            self._hosts.deny(claim)
            return None
        enrolment = Enrolment(claim.host_id, claim.key, self._settings().cluster, apps)
        self._hosts.confirm(claim, enrolment, time.monotonic())
        return enrolment

    async def _answer(self, claim: HostClaim) -> tuple[str, ...] | None:
        """Return the apps that a host may serve, None if it is denied. Raises _VerifierAway."""
        own = self._settings().section(TunnelsConfig)
        asked = {
            "cluster": self._settings().cluster,
            "host": claim.host_id,
            "key": claim.key.text,
            "token": claim.token,
        }
        try:
            path = own.verifier_token_file
            token = "" if path is None else path.read_text().strip()
            status, body, _ = await fetch(
                own.verifier or "", self._resolver, _BYTES, _SECONDS, asked=asked, token=token
            )
        except TimeoutError:
            raise _VerifierAway(f"does not answer within {_SECONDS:g} s") from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise _VerifierAway(f"cannot be asked ({type(error).__name__})") from None
        if status in _DENIALS:
            return None
        if status != 200:
            raise _VerifierAway(f"answers {status}")
        try:
            apps = parse_object(body)["apps"]
            if not isinstance(apps, list):
                raise ValueError
            return check_patterns(tuple(map(check_app_id, apps)))
        except (LookupError, ValueError):
            raise _VerifierAway('answers without a valid list of "apps"') from None
