"""Schedules the steps of all signed zones, and reports those in danger (contract 8.9, 8.10)."""

import asyncio
import logging
from collections.abc import Iterator
from typing import Final

from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.control.health.events import named
from smartgw.features.dns.keys import ZoneKeys
from smartgw.features.dns.problems import DS_MISMATCH, SIGNATURES_EXPIRING
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_dns.dnssec.signed_zone import SignedZone
from smartgw_dns.dnssec.signing import SigningState, UnsafeStep, utc_text
from smartgw_dns.zones.names import text_of
from smartgw_dns.zones.zone import Zone
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import end

_TICK: Final = 1.0
_WAITING, _AT_REST = 300.0, 3_600.0
"""Longest time between two looks at a parent: while a change of the DS is expected, and else."""
_AT_ONCE: Final = 16
_A_TURN: Final = 100

_log = logging.getLogger(__name__)


class SigningUpkeep:
    """Create it in its loop, pass it each changed zone, and `stop` it.

    After a change of its keys, it looks at a zone at once, and then at growing intervals.

    Attributes:
        zones: the signed zones in force.
    """

    def __init__(self, keys: ZoneKeys) -> None:
        self.zones: dict[bytes, SignedZone] = {}
        self._keys = keys
        self._looks: dict[bytes, tuple[float, float]] = {}
        self._stepping: dict[bytes, asyncio.Task[None]] = {}
        self._written = False
        self._log = RateLimitedLogger(600.0, _log)
        self._task = asyncio.create_task(self._run(), name="signed zones")

    async def stop(self) -> None:
        """Stop. Other gateways go on."""
        await end(self._task, *self._stepping.values())

    def follow(self, origin: bytes, zone: Zone | None) -> None:
        """Take the version of a zone in force, or None for a deleted one."""
        self._written = True
        before = self.zones.pop(origin, None)
        if not isinstance(zone, SignedZone):
            self._looks.pop(origin, None)
            self._keys.mismatched.discard(origin)
            return
        self.zones[origin] = zone
        if before is None or before.signing != zone.signing:
            self._looks[origin] = 0.0, _TICK
        if before is not None and before.signing.state is not zone.signing.state:
            _log.info("DNSSEC: %s is %s", text_of(origin), zone.signing.state)

    def hasten(self, origin: bytes) -> None:
        """Look at a zone soon, because its parent may have changed."""
        if origin in self._looks:
            self._looks[origin] = 0.0, _TICK

    def reseal(self) -> None:
        """Look soon at the zones whose keys can move to a new vault key."""
        for origin, zone in self.zones.items():
            if self._keys.needs_sealing(zone.signing):
                self.hasten(origin)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(_TICK)
            if self._written:
                await self._restore_ds()
            now = self._keys.wall()
            # A look far ahead was planned before the clock was set back.
            due = [key for key, (at, _) in self._looks.items() if not 0 < at - now <= _AT_REST]
            for origin in due:
                if len(self._stepping) >= _AT_ONCE:
                    await asyncio.wait(self._stepping.values(), return_when=asyncio.FIRST_COMPLETED)
                if origin in self.zones and origin not in self._stepping:
                    self._plan(origin)
                    self._stepping[origin] = asyncio.create_task(self._step(origin), name="dnssec")

    async def _restore_ds(self) -> None:
        """Look soon at the zones whose DS was deleted in a parent of ours."""
        self._written = False
        for number, zone in enumerate([*self.zones.values()], 1):
            if zone.signing.wanted is not None and self._keys.lacks_ds(zone.origin):
                self.hasten(zone.origin)
            if not number % _A_TURN:
                await asyncio.sleep(0)

    def _plan(self, origin: bytes) -> None:
        signing, now = self.zones[origin].signing, self._keys.wall()
        pause, due = self._looks[origin][1], signing.due(now)
        if self._keys.needs_sealing(signing) or due <= now:
            due = now + min(pause, _WAITING)
        elif signing.state is SigningState.ANCHORED:
            pause = _AT_REST
        elif not signing.ending and (signing.keys[-1].known_at or 0) > now:
            pause = _WAITING  # no DS is expected before it is offered
        self._looks[origin] = min(now + pause, due), min(2 * pause, _WAITING)

    async def _step(self, origin: bytes) -> None:
        try:
            await self._keys.step(origin)
        except Conflict:
            self.hasten(origin)
        except (StateUnavailable, UnsafeStep) as error:
            self._log(logging.WARNING, "waits", f"DNSSEC: {text_of(origin)} has to wait: {error}")
        except Exception as error:  # one zone must not stop the others
            self._log(logging.ERROR, "internal", f"DNSSEC: {text_of(origin)} failed", error=error)
        finally:
            del self._stepping[origin]

    def faults(self) -> Iterator[PartFault]:
        """Yield what is wrong now."""
        now = self._keys.wall()
        late = [zone for zone in self.zones.values() if zone.signing.is_overdue(now)]
        if late:
            fresh = min(zone.signing.fresh_until for zone in late)
            facts = {
                "zones": named(text_of(zone.origin) for zone in late),
                "fresh": utc_text(fresh),
                "end": utc_text(min(zone.signer.validity[1] for zone in late)),
            }
            severity = Severity.CRITICAL if now > fresh else None
            yield PartFault(SIGNATURES_EXPIRING, facts, severity=severity)
        if names := sorted(map(text_of, self._keys.mismatched & self.zones.keys())):
            yield PartFault(DS_MISMATCH, {"zones": named(names), "zone": names[0]})
