"""Manages the keys of signed zones, and schedules signing and rollovers.

The decisions are made in `smartgw_dns.dnssec.signing`. Each step is a compare-and-swap on the
zone's head, so any gateway may perform it. All steps can raise UnsafeStep, Conflict and
StateUnavailable.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from smartgw.base.encryption import Encryptor
from smartgw.base.os.executor import BackgroundExecutor
from smartgw.control.health.events import summarize_names
from smartgw.features.dns.catalog import Version
from smartgw.features.dns.problems import DS_MISMATCH, SIGNATURES_EXPIRING
from smartgw.features.dns.records import head_key
from smartgw.features.dns.store import ZoneStore
from smartgw.features.dns.survey import Answers, ZoneSurvey, parent_view
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw.telemetry.problem import Finding, Severity
from smartgw_dns.dnssec import signing as steps
from smartgw_dns.dnssec.signed_zone import (
    KEY_TTL,
    SignedZone,
    check_children,
    check_delegation,
    check_signable,
    local_parent_zone,
)
from smartgw_dns.dnssec.signer import ds_of, generate, key_tag
from smartgw_dns.dnssec.signing import (
    ParentView,
    Signing,
    SigningState,
    UnsafeStep,
    ZoneKey,
    utc_text,
)
from smartgw_dns.zones.catalog import DS
from smartgw_dns.zones.edits import Change, edit, next_serial
from smartgw_dns.zones.zone import NS, RRset, Zone, text_of
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import cancel_and_wait

_KEY_FILE_HINT: Final = (
    "set the same encryption.key_file on all gateways "
    "(smartgw debug keypairs create --encryption FILE)"
)


class ZoneKeys:
    """Performs the DNSSEC key operations on zones.

    Args:
        peer_keys: Returns each other gateway's encryption key IDs, primary key first.
        clock: Returns the time in Unix seconds.

    Attributes:
        mismatched: The zones whose parent had only unrelated DS records at the last check.
    """

    def __init__(
        self,
        store: ZoneStore,
        survey: ZoneSurvey,
        executor: BackgroundExecutor,
        encryptor: Encryptor | None,
        peer_keys: Callable[[], Mapping[str, Sequence[str]]],
        clock: Callable[[], float],
    ) -> None:
        self.survey = survey
        self.clock = clock
        self.mismatched: set[bytes] = set()
        self._store = store
        self._zones = store.zones
        self._executor = executor
        self._encryptor = encryptor
        self._peer_keys = peer_keys

    def signing(self, origin: bytes) -> Signing | None:
        """Return a zone's stored keys, even if that version of the zone is not active."""
        head = self._store.head(origin)
        return None if head is None else head.signing

    async def sign(self, origin: bytes, *, force: bool) -> None:
        """Start or resume signing a zone. `force` offers the DS at once. Raises EditRefused."""
        version, catalog = self._version(origin), self._zones.catalog
        before, parent = version.record.signing, local_parent_zone(catalog, origin)
        if before is None:
            key = self._new_key(version)
            if parent is not None:
                check_delegation(parent, version.zone)
            check_children(catalog, version.zone)
            ttl = await self._executor.run(check_signable, version.zone)
            after = Signing((key,), self._now(), ttl)
        else:
            after = steps.resume(before, self._now(), own_parent=parent is not None)
        if force:
            after = steps.skip_cache_wait(after, self._now())
        await self._store.put_signing(origin, before, after, version.zone.serial)

    async def roll(self, origin: bytes, *, force: bool) -> None:
        """Begin a key rollover, or with `force`, finish the current one without waiting."""
        version = self._version(origin)
        before = version.record.signing
        if before is None:
            raise UnsafeStep("not_signed", "the zone has no key; sign it first")
        if force and len(before.keys) == 1:
            raise UnsafeStep(
                "not_rolling", "force finishes a key rollover, but none is in progress"
            )
        if force:
            after = steps.skip_cache_wait(replace(before, keys=before.keys[1:]), self._now())
        else:
            after = steps.roll(before, self._new_key(version))
        await self._store.put_signing(origin, before, after, version.zone.serial)

    async def withdraw(self, origin: bytes) -> None:
        """Ask the parent to remove the DS. Signing stops automatically once it is gone."""
        if (before := self.signing(origin)) is not None:
            await self._store.put_signing(origin, before, steps.withdraw(before, self._now()))

    async def unsign(self, origin: bytes, *, force: bool) -> None:
        """Stop signing now. `force` skips the check for a DS record at the parent."""
        if force:
            before = self.signing(origin)
            if before is not None:
                await self.set_ds(origin, None)
        else:
            before = await self.check_end(origin)
        await self._store.put_signing(origin, before, None)
        if before is not None:
            await self.set_ds(origin, None)  # another gateway may have set it meanwhile

    async def check_end(self, origin: bytes, *, store: bool = True) -> Signing | None:
        """Check that signing can be turned off safely, and return the zone's signing state.

        It is safe once no resolver expects the zone to be signed. If `store` is set, the parent's
        answers are saved, because the DS TTL is counted from when the record was last seen.
        """
        before = self.signing(origin)
        if before is None:
            return None
        view = self._view(origin, before, await self.survey.parent(origin))
        after = steps.observe(before, view, self._now())
        if store:
            await self._store.put_signing(origin, before, after)
        steps.check_end(after, view, self._now())
        return after

    async def step(self, origin: bytes) -> None:
        """Query the parent and the zone's name servers, and perform the steps that are due."""
        version = self._version(origin)
        before = version.record.signing
        if before is None:
            return
        new = before.keys[-1]
        propagated = new.known_at is None and await self.survey.has_propagated(
            version.zone, new.serial
        )
        view = self._view(origin, before, await self.survey.parent(origin))
        # This measures NATS's clock again, which jumps along with ours after a suspension.
        await self._store.state_store.sync()
        after = steps.advance(before, view, self._now(), propagated=propagated)
        await self._store.put_signing(origin, before, after)
        if after is None or not (after.ending or after.wanted):
            return
        if await self.set_ds(origin, after.wanted):
            view = self._view(origin, after, await self.survey.parent(origin))
            await self._store.put_signing(origin, after, steps.observe(after, view, self._now()))

    async def set_ds(self, origin: bytes, key: ZoneKey | None) -> bool:
        """Set or remove the DS record in a hosted parent zone. Return whether it changed."""
        parent = local_parent_zone(self._zones.catalog, origin)
        before = None if parent is None else self._zones.version(parent.origin)
        entry = None if before is None else before.zone.entries.get(origin)
        servers = None if entry is None else entry.get(NS)
        if before is None or servers is None:
            return False
        ttl = min(KEY_TTL, servers.ttl)
        ds = None if key is None else RRset(DS, ttl, (ds_of(origin, key.dnskey),))
        after = edit(before.zone, [Change(origin, DS, ds)])
        if after is not before.zone:
            await self._store.put(before, after, {origin, after.origin})
        return after is not before.zone

    def lacks_ds(self, origin: bytes) -> bool:
        """Return whether a hosted parent zone delegates this zone without a DS record."""
        parent = local_parent_zone(self._zones.catalog, origin)
        entry = None if parent is None else parent.entries.get(origin)
        return entry is not None and entry.get(NS) is not None and entry.get(DS) is None

    def _view(self, origin: bytes, signing: Signing, answers: Answers) -> ParentView:
        view = parent_view(origin, [key.dnskey for key in signing.keys], answers)
        (self.mismatched.add if view.foreign else self.mismatched.discard)(origin)
        return view

    def _version(self, origin: bytes) -> Version:
        if (error := self._zones.errors.get(origin)) is not None:
            raise UnsafeStep(
                "zone_rejected", f"the latest version of the zone could not be applied: {error}"
            )
        version = self._zones.version(origin)
        if version is None:
            raise Conflict(0)
        return version

    def _new_key(self, version: Version) -> ZoneKey:
        encryptor, head = self._encryptor, version.record
        if encryptor is None:
            raise UnsafeStep(
                "no_encryption_key", f"this gateway cannot encrypt a private key; {_KEY_FILE_HINT}"
            )
        if missing_key := sorted(
            name for name, ids in self._peer_keys().items() if encryptor.key_id not in ids
        ):
            raise UnsafeStep(
                "no_encryption_key",
                f"{missing_key[0]} would be unable to decrypt the private key; {_KEY_FILE_HINT}",
            )
        # Avoid key tag collisions, because resolvers try only a few keys per tag.
        used_tags = {key_tag(key.dnskey) for key in head.signing.keys} if head.signing else set()
        dnskey, private = generate()
        while key_tag(dnskey) in used_tags:
            dnskey, private = generate()
        return ZoneKey(
            dnskey, encryptor.seal(head_key(head.origin), private), next_serial(head.serial)
        )

    def _now(self) -> int:
        """Return the current time after checking it against the NATS server's clock.

        A wrong clock would invalidate all signatures.
        """
        now, nats_time = self.clock(), self._store.state_store.nats_time
        if nats_time is not None and abs(now - nats_time) > steps.CLOCK_TOLERANCE:
            raise UnsafeStep(
                "clock_skew",
                (
                    f"the time is {steps.utc_text(now)} on this gateway, but "
                    f"{steps.utc_text(nats_time)} on the NATS server; synchronize the clocks"
                ),
            )
        return int(now)


_TICK_SECONDS: Final = 1.0
_MAX_PENDING_INTERVAL, _MAX_IDLE_INTERVAL = 300.0, 3_600.0
"""Maximum seconds between checks of the parent zone, with and without a pending DS change."""
_MAX_CONCURRENT_STEPS: Final = 16
_BATCH_SIZE: Final = 100

_log = logging.getLogger(__name__)


class SigningScheduler:
    """Runs the background DNSSEC steps for signed zones. Create it on its event loop.

    A zone is checked immediately after its keys change, and then at growing intervals.

    Attributes:
        zones: The active signed zones.
    """

    def __init__(self, keys: ZoneKeys) -> None:
        self.zones: dict[bytes, SignedZone] = {}
        self._keys = keys
        self._schedule: dict[bytes, tuple[float, float]] = {}
        self._running: dict[bytes, asyncio.Task[None]] = {}
        self._zones_changed = False
        self._log = RateLimitedLogger(600.0, _log)
        self._task = asyncio.create_task(self._run(), name="signed zones")

    async def stop(self) -> None:
        """Stop the background steps. Other gateways continue them."""
        await cancel_and_wait(self._task, *self._running.values())

    def update(self, origin: bytes, zone: Zone | None) -> None:
        """Track a zone's active version, or stop tracking it if `zone` is None."""
        self._zones_changed = True
        before = self.zones.pop(origin, None)
        if not isinstance(zone, SignedZone):
            self._schedule.pop(origin, None)
            self._keys.mismatched.discard(origin)
            return
        self.zones[origin] = zone
        if before is None or before.signing != zone.signing:
            self._schedule[origin] = 0.0, _TICK_SECONDS
        if before is not None and before.signing.state is not zone.signing.state:
            _log.info("DNSSEC: %s is %s", text_of(origin), zone.signing.state)

    def check_soon(self, origin: bytes) -> None:
        """Check a zone soon, because its parent may have changed."""
        if origin in self._schedule:
            self._schedule[origin] = 0.0, _TICK_SECONDS

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(_TICK_SECONDS)
            if self._zones_changed:
                await self._restore_ds()
            now = self._keys.clock()
            # If a check is scheduled too far in the future, the clock has been set back.
            due = [
                key
                for key, (at, _) in self._schedule.items()
                if not 0 < at - now <= _MAX_IDLE_INTERVAL
            ]
            for origin in due:
                if len(self._running) >= _MAX_CONCURRENT_STEPS:
                    await asyncio.wait(self._running.values(), return_when=asyncio.FIRST_COMPLETED)
                if origin in self.zones and origin not in self._running:
                    self._plan(origin)
                    self._running[origin] = asyncio.create_task(self._step(origin), name="dnssec")

    async def _restore_ds(self) -> None:
        """Schedule a check of the zones whose DS record was deleted from a hosted parent."""
        self._zones_changed = False
        for number, zone in enumerate([*self.zones.values()], 1):
            if zone.signing.wanted is not None and self._keys.lacks_ds(zone.origin):
                self.check_soon(zone.origin)
            if not number % _BATCH_SIZE:
                await asyncio.sleep(0)

    def _plan(self, origin: bytes) -> None:
        signing, now = self.zones[origin].signing, self._keys.clock()
        pause, due = self._schedule[origin][1], signing.due(now)
        if due <= now:
            due = now + min(pause, _MAX_PENDING_INTERVAL)
        elif signing.state is SigningState.ANCHORED:
            pause = _MAX_IDLE_INTERVAL
        elif not signing.ending and (signing.keys[-1].known_at or 0) > now:
            pause = (
                _MAX_PENDING_INTERVAL  # the parent cannot have a DS record before one is offered
            )
        self._schedule[origin] = min(now + pause, due), min(2 * pause, _MAX_PENDING_INTERVAL)

    async def _step(self, origin: bytes) -> None:
        try:
            await self._keys.step(origin)
        except Conflict:
            self.check_soon(origin)
        except (StateUnavailable, UnsafeStep) as error:
            self._log(
                logging.WARNING,
                "waits",
                f"DNSSEC: the next step for {text_of(origin)} is delayed: {error}",
            )
        except Exception as error:  # one zone must not stop the others
            self._log(
                logging.ERROR,
                "internal",
                f"DNSSEC: a step for {text_of(origin)} failed",
                error=error,
            )
        finally:
            del self._running[origin]

    def faults(self) -> Iterator[Finding]:
        """Yield findings for overdue signatures and mismatched DS records."""
        now = self._keys.clock()
        overdue = [zone for zone in self.zones.values() if zone.signing.is_overdue(now)]
        if overdue:
            fresh_until = min(zone.signing.fresh_until for zone in overdue)
            facts = {
                "zones": summarize_names(text_of(zone.origin) for zone in overdue),
                "fresh": utc_text(fresh_until),
                "end": utc_text(min(zone.signer.validity[1] for zone in overdue)),
            }
            severity = Severity.CRITICAL if now > fresh_until else None
            yield Finding(SIGNATURES_EXPIRING, facts, severity=severity)
        if names := sorted(map(text_of, self._keys.mismatched & self.zones.keys())):
            yield Finding(DS_MISMATCH, {"zones": summarize_names(names), "zone": names[0]})
