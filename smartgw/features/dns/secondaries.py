"""Notifies the `[[dns.secondary]]` servers of changes and reports their lag (8.7, 8.8)."""

import asyncio
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

from smartgw.base.errors import counted
from smartgw.base.settings.values import split_host_port
from smartgw.base.telemetry.metrics import Family, by_label, counter, gauge
from smartgw.base.telemetry.problem import PartFault
from smartgw.features.dns.problems import SECONDARY_LAGGING
from smartgw.features.dns.records import head_key
from smartgw.features.dns.settings import DnsConfig, SecondaryConfig, tsig_secret
from smartgw.features.dns.store import ZoneStore, catalog_offset
from smartgw.state.desired import Desired
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_dns.authority import ask_at
from smartgw_dns.dns_answer import DnsAnswer
from smartgw_dns.respond import Responder
from smartgw_dns.transfers.notifier import Notifier
from smartgw_dns.transfers.primary import Primary, Secondary
from smartgw_dns.zones.records import absolute, read_name
from smartgw_hosts.tasks import end

LAGGING: Final = 60.0
"""Seconds that a secondary may lag before it is reported as a problem."""
_RETRY_SECONDS: Final = 1.0
_EPOCH: Final = 1_700_000_000
"""Catalog zone serials count seconds from this time. That keeps them below 2**31, so they compare
as higher than any revision under RFC 1982.
"""


class Secondaries:
    """Keeps secondaries up to date. Call `start` once the gateway answers queries.

    Attributes:
        notified_by_peers: The addresses that another gateway notifies first.
    """

    def __init__(self, settings: DnsConfig, responder: Responder, store: ZoneStore | None) -> None:
        self._all = [_secondary(one) for one in settings.secondary]
        self.primary = responder.signed = Primary(responder, self._all, time.time)
        self.left_to_others: Collection[str] = ()
        self._store = store
        self._serves = bool(settings.listen)
        zone_for, turn = self.primary.zone_for, asyncio.Lock()
        self._notifiers = [
            Notifier(
                secondary=one,
                address=to,
                source=_source(settings.listen, to[0]),
                zone_of=partial(zone_for, one),
                turn=turn,
            )
            for one in self._all
            for to in one.addresses
        ]
        self._tasks: list[asyncio.Task[None]] = []
        self._offset = self._serial = self._highest = 0
        self._fallen = asyncio.Event()

    def start(self) -> None:
        """Start sending NOTIFY messages."""
        self._tasks = [asyncio.create_task(one.run(), name="notify") for one in self._notifiers]
        if self._store is not None and any(one.catalog for one in self._all):
            self._tasks.append(asyncio.create_task(self._announce(self._store), name="catalog"))

    async def stop(self) -> None:
        """Stop sending NOTIFY messages."""
        tasks = self._tasks
        self._tasks = []
        self._serves = False
        await end(*tasks)

    @property
    def notified(self) -> tuple[str, ...]:
        """The addresses that this gateway notifies."""
        return tuple(_text(one) for one in self._notifiers if self._tasks)

    def follow_state(self, desired: Desired, origins: Iterable[bytes]) -> None:
        """Update the catalog zones. The serial is derived from the state, so all gateways agree."""
        offset = catalog_offset(desired)
        serial = desired.revision + offset
        if serial < self._serial:
            self._fallen.set()
        present = {origin: head_key(origin) in desired.records for origin in origins}
        changed = self.primary.list_zones(present, serial % (1 << 32) or 1)
        self._tell_catalogs(changed if offset == self._offset else self._all)
        self._offset = offset
        self._serial = serial
        self._highest = max(serial, self._highest)

    def follow_zone(self, origin: bytes) -> None:
        """Notify secondaries that a zone was updated or deleted."""
        self.primary.follow(origin)
        for notifier in self._notifiers:
            self._tell(notifier, origin)

    def _tell_catalogs(self, changed: Collection[Secondary]) -> None:
        for notifier in self._notifiers:
            if notifier.secondary in changed and notifier.secondary.catalog is not None:
                self._tell(notifier, notifier.secondary.catalog)

    def _tell(self, notifier: Notifier, origin: bytes) -> None:
        if self._serves:
            # At startup, secondaries already have most zones.
            first = bool(self._tasks) and _text(notifier) not in self.left_to_others
            notifier.changed(origin, first=first)

    async def _announce(self, store: ZoneStore) -> None:
        """Raise the catalog zones' serial at startup, and whenever a restore has lowered it.

        At startup, the settings may list different member zones. The clock provides a lower bound,
        because secondaries may hold a serial from before a restore that no gateway observed.
        """
        while True:
            self._fallen.clear()
            try:
                await store.raise_catalog_serial(max(self._highest + 1, int(time.time()) - _EPOCH))
            except (Conflict, StateUnavailable):
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                await self._fallen.wait()

    async def ask(self, origin: bytes, name: str, rdtype: str) -> dict[str, DnsAnswer]:
        """Query each secondary of a zone, and return the answers by address."""
        asked = [one for one in self._notifiers if one.secondary.takes(origin)]
        found = await asyncio.gather(*(ask_at(one.address, name, rdtype) for one in asked))
        return dict(zip(map(_text, asked), found, strict=True))

    # ---- status ----

    def of_zone(self, origin: bytes) -> Iterator[dict[str, Any]]:
        """Yield a zone's status on each secondary, in the API's format."""
        for notifier in self._notifiers:
            if (copy := notifier.copies.get(origin)) is not None:
                since = notifier.behind.get(origin)
                last = self.primary.last.get(origin, {}).get(notifier.secondary)
                yield {
                    "name": notifier.secondary.name,
                    "address": _text(notifier),
                    "serial": copy.serial,
                    "behind_seconds": None if since is None else round(time.monotonic() - since, 3),
                    "error": self._fault(notifier, origin) or None,
                    "last_transfer": last
                    and {
                        "kind": last.kind,
                        "serial": last.serial,
                        "address": last.address,
                        "age_seconds": round(time.time() - last.at, 3),
                    },
                }

    def _fault(self, notifier: Notifier, origin: bytes) -> str:
        refusal = origin in notifier.behind and self.primary.refusals.get(notifier.secondary)
        return notifier.copies[origin].fault or (f"is refused with {refusal}" if refusal else "")

    def faults(self) -> Iterator[PartFault]:
        """Yield a single finding that covers all lagging secondaries."""
        if late := [one for one in self._notifiers if one.lag > LAGGING]:
            origin = next(iter(late[0].behind))
            facts = {
                "servers": ", ".join(map(_text, late)),
                "first": _text(late[0]),
                "zones": counted(len(late[0].behind), "zone"),
                "why": self._fault(late[0], origin)
                or "acknowledges NOTIFY but does not transfer the zone",
            }
            yield PartFault(SECONDARY_LAGGING, facts)

    def families(self) -> Iterator[Family]:
        """Yield the metrics."""
        yield by_label(
            "smartgw_dns_transfers_total",
            "Zone transfers and rejected TSIG-signed queries, by outcome.",
            "outcome",
            self.primary.counts,
        )
        sent = sum(one.sent for one in self._notifiers)
        yield counter(
            "smartgw_dns_notifies_total", "NOTIFY messages sent to DNS secondaries.", sent
        )
        yield gauge(
            "smartgw_dns_secondary_lag_seconds",
            "Replication lag of the slowest DNS secondary.",
            max((one.lag for one in self._notifiers), default=0.0),
        )


def _secondary(settings: SecondaryConfig) -> Secondary:
    def key(name: str) -> bytes:
        return read_name(absolute(name)).lower()

    return Secondary(
        settings.key_name,
        secret=tsig_secret(settings.key_file.read_bytes()),
        algorithm=settings.algorithm,
        # Normalize the addresses to the format that sockets report.
        addresses=tuple(
            (str(ip_address(ip)), port) for ip, port in map(split_host_port, settings.addresses)
        ),
        zones=None if settings.zones is None else frozenset(map(key, settings.zones)),
        catalog=None if settings.catalog is None else key(settings.catalog),
    )


def _source(listen: Sequence[str], host: str) -> str | None:
    """Pick a NOTIFY source address from `dns.listen`, so that secondaries recognize it."""
    to = ip_address(host)
    own = (ip_address(split_host_port(address)[0]) for address in listen)
    fitting = [one for one in own if (one.version, one.is_loopback) == (to.version, to.is_loopback)]
    # The one with the longest common prefix is probably in the same network.
    return str(min(fitting, key=lambda one: int(one) ^ int(to))) if fitting else None


def _text(notifier: Notifier) -> str:
    host, port = notifier.address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
