"""Finds DNS records that hide an app's hostname from the wildcard of a base domain."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from smartgw.features.dns.problems import HOSTNAME_SHADOWED
from smartgw.telemetry.problem import Finding, Subject, SubjectKind
from smartgw_dns.zones.catalog import ZoneCatalog
from smartgw_dns.zones.lint import Shadow, shadows
from smartgw_dns.zones.zone import Zone
from smartgw_hosts.shell import shell

SCAN_BATCH_SIZE: Final = 1000
"""The number of names scanned before yielding to the event loop."""
MAX_SHADOWS: Final = 100


class ShadowMonitor:
    """Scans the zone of each base domain whenever that zone has changed."""

    def __init__(self) -> None:
        self._zones: dict[str, Zone | None] = {}
        self._shadows: dict[str, list[Shadow]] = {}

    async def scan(self, catalog: ZoneCatalog, base_domains: Iterable[str]) -> None:
        """Find the names that hide a wildcard in the zones that changed since the last scan."""
        for base in base_domains:
            key = b"".join(bytes((len(part),)) + part for part in base.encode().split(b".")) + b"\0"
            zone = catalog.find(key, 0)
            if zone is self._zones.get(base):
                continue
            hidden: list[Shadow] = []
            for number, shadow in enumerate(() if zone is None else shadows(zone, key)):
                if shadow is not None and len(hidden) < MAX_SHADOWS:
                    hidden.append(shadow)
                if number % SCAN_BATCH_SIZE == SCAN_BATCH_SIZE - 1:
                    await asyncio.sleep(0)
            self._zones[base] = zone
            self._shadows[base] = hidden

    def faults(self, holder: Callable[[str], str | None]) -> Iterator[Finding]:
        """Yield a finding for each hidden name that `holder` maps to an app."""
        for base, hidden in self._shadows.items():
            for label, types in hidden:
                app_id = holder(label)
                if app_id is None:
                    continue
                hostname = f"{label}.{base}"
                facts = {
                    "hostname": hostname,
                    "record": f"its {', '.join(types)} record" if types else "a name below it",
                    "zone": base,
                    "app": app_id,
                    "next": shell(t"smartgw zones delete {base} {label} {types[0]}")
                    if types
                    else shell(t"smartgw zones show {base}"),
                }
                yield Finding(HOSTNAME_SHADOWED, facts, Subject(SubjectKind.DOMAIN, hostname))
