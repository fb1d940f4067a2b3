"""Manages the keys of signed zones, and schedules signing and rollovers (contract 8.9, 8.10).

The decisions are made in `smartgw_dns.dnssec.signing`. Each step is a compare-and-swap on the
zone's head, so any gateway may perform it. All steps can raise UnsafeStep, Conflict and
StateUnavailable.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.base.telemetry.problem import PartFault, Severity
from smartgw.base.vault import Vault
from smartgw.control.health.events import named
from smartgw.features.dns.catalog import Version
from smartgw.features.dns.problems import DS_MISMATCH, SIGNATURES_EXPIRING
from smartgw.features.dns.records import head_key
from smartgw.features.dns.store import ZoneStore
from smartgw.features.dns.survey import Answers, ZoneSurvey, parent_view
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_dns.dnssec import signing as steps
from smartgw_dns.dnssec.signed_zone import (
    KEY_TTL,
    SignedZone,
    check_children,
    check_delegation,
    check_signable,
    own_parent,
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
from smartgw_hosts.tasks import end

_VAULT: Final = (
    "set the same encryption.key_file on all gateways (smartgw keypairs create --encryption FILE)"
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
        aside: BackgroundExecutor,
        vault: Vault | None,
        others: Callable[[], Mapping[str, Sequence[str]]],
        wall: Callable[[], float],
    ) -> None:
        self.survey = survey
        self.wall = wall
        self.mismatched: set[bytes] = set()
        self._store = store
        self._zones = store.zones
        self._aside = aside
        self._vault = vault
        self._others = others

    def signing(self, origin: bytes) -> Signing | None:
        """Return a zone's stored keys, even if that version of the zone is not active."""
        head = self._store.head(origin)
        return None if head is None else head.signing

    async def sign(self, origin: bytes, *, force: bool) -> None:
        """Start or resume signing a zone. `force` offers the DS at once. Raises EditRefused."""
        version, catalog = self._version(origin), self._zones.catalog
        before, above = version.record.signing, own_parent(catalog, origin)
        if before is None:
            key = self._new_key(version)
            if above is not None:
                check_delegation(above, version.zone)
            check_children(catalog, version.zone)
            ttl = await self._aside.run(check_signable, version.zone)
            after = Signing((key,), self._now(), ttl)
        else:
            after = steps.resume(before, self._now(), own_parent=above is not None)
        if force:
            after = steps.hurry(after, self._now())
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
            after = steps.hurry(replace(before, keys=before.keys[1:]), self._now())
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
        """Check that no resolver still expects the zone to be signed, and return its signing state.

        With `store`, the parent's answers are saved, because the DS TTL counts from when the record
        was last seen.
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
        spread = new.known_at is None and await self.survey.has_spread(version.zone, new.serial)
        view = self._view(origin, before, await self.survey.parent(origin))
        after = steps.advance(before, view, self._now(), spread=spread)
        await self._store.put_signing(origin, before, after and self._resealed(origin, after))
        if after is None or not (after.ending or after.wanted):
            return
        if await self.set_ds(origin, after.wanted):
            view = self._view(origin, after, await self.survey.parent(origin))
            await self._store.put_signing(origin, after, steps.observe(after, view, self._now()))

    async def set_ds(self, origin: bytes, key: ZoneKey | None) -> bool:
        """Set or remove the DS record in a hosted parent zone. Return whether it changed."""
        above = own_parent(self._zones.catalog, origin)
        before = None if above is None else self._zones.version(above.origin)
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
        above = own_parent(self._zones.catalog, origin)
        entry = None if above is None else above.entries.get(origin)
        return entry is not None and entry.get(NS) is not None and entry.get(DS) is None

    def needs_sealing(self, signing: Signing) -> bool:
        """Return whether a key is encrypted with a key that all gateways have rotated out (9.4)."""
        vault = self._vault
        return (
            vault is not None
            and not all(key.sealed.startswith(vault.key_id) for key in signing.keys)
            and all(vault.key_id in ids[:1] for ids in self._others().values())
        )

    def _resealed(self, origin: bytes, signing: Signing) -> Signing:
        vault, record = self._vault, head_key(origin)
        if vault is None or not self.needs_sealing(signing):
            return signing
        keys = (
            replace(key, sealed=vault.seal(record, vault.open(record, key.sealed)))
            for key in signing.keys
        )
        return replace(signing, keys=tuple(keys))

    def _view(self, origin: bytes, signing: Signing, answers: Answers) -> ParentView:
        view = parent_view(origin, [key.dnskey for key in signing.keys], answers)
        (self.mismatched.add if view.foreign else self.mismatched.discard)(origin)
        return view

    def _version(self, origin: bytes) -> Version:
        if (fault := self._zones.faults.get(origin)) is not None:
            raise UnsafeStep(
                "zone_rejected", f"the latest version of the zone could not be applied: {fault}"
            )
        version = self._zones.version(origin)
        if version is None:
            raise Conflict(0)
        return version

    def _new_key(self, version: Version) -> ZoneKey:
        vault, head = self._vault, version.record
        if vault is None:
            raise UnsafeStep(
                "no_encryption_key", f"this gateway cannot encrypt a private key; {_VAULT}"
            )
        if locked := sorted(
            name for name, ids in self._others().items() if vault.key_id not in ids
        ):
            raise UnsafeStep(
                "no_encryption_key",
                f"{locked[0]} would be unable to decrypt the private key; {_VAULT}",
            )
        # Avoid key tag collisions, because resolvers try only a few keys per tag.
        taken = {key_tag(key.dnskey) for key in head.signing.keys} if head.signing else set()
        dnskey, private = generate()
        while key_tag(dnskey) in taken:
            dnskey, private = generate()
        return ZoneKey(dnskey, vault.seal(head_key(head.origin), private), next_serial(head.serial))

    def _now(self) -> int:
        """Return the time, checked against NATS because a wrong clock invalidates
        all signatures.
        """
        now, bus_time = self.wall(), self._store.durable.bus_time
        if bus_time is not None and abs(now - bus_time) > steps.CLOCK_TOLERANCE:
            raise UnsafeStep(
                "clock_skew",
                (
                    f"the time is {steps.utc_text(now)} on this gateway, but "
                    f"{steps.utc_text(bus_time)} on the NATS server; synchronize the clocks"
                ),
            )
        return int(now)


_TICK: Final = 1.0
_WAITING, _AT_REST = 300.0, 3_600.0
"""Maximum seconds between checks of a parent: while a DS change is expected, and otherwise."""
_AT_ONCE: Final = 16
_A_TURN: Final = 100

_log = logging.getLogger(__name__)


class SigningUpkeep:
    """Runs the background DNSSEC steps for signed zones. Create it on its event loop.

    A zone is checked immediately after its keys change, and then at growing intervals.

    Attributes:
        zones: The active signed zones.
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
        """Stop the background steps. Other gateways continue them."""
        await end(self._task, *self._stepping.values())

    def follow(self, origin: bytes, zone: Zone | None) -> None:
        """Track a zone's active version, or stop tracking it if `zone` is None."""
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
        """Check a zone soon, because its parent may have changed."""
        if origin in self._looks:
            self._looks[origin] = 0.0, _TICK

    def reseal(self) -> None:
        """Schedule a check of the zones whose keys can be re-encrypted with a new key."""
        for origin, zone in self.zones.items():
            if self._keys.needs_sealing(zone.signing):
                self.hasten(origin)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(_TICK)
            if self._written:
                await self._restore_ds()
            now = self._keys.wall()
            # A check that is too far ahead was scheduled before the clock was set back.
            due = [key for key, (at, _) in self._looks.items() if not 0 < at - now <= _AT_REST]
            for origin in due:
                if len(self._stepping) >= _AT_ONCE:
                    await asyncio.wait(self._stepping.values(), return_when=asyncio.FIRST_COMPLETED)
                if origin in self.zones and origin not in self._stepping:
                    self._plan(origin)
                    self._stepping[origin] = asyncio.create_task(self._step(origin), name="dnssec")

    async def _restore_ds(self) -> None:
        """Schedule a check of the zones whose DS record was deleted from a hosted parent."""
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
            del self._stepping[origin]

    def faults(self) -> Iterator[PartFault]:
        """Yield findings for overdue signatures and mismatched DS records."""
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
