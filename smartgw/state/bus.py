"""Creates the gateway's NATS connections from its settings, and reports NATS outages.

This is a separate module because workers do not use NATS, and start about a third faster without
importing the client library.
"""

import ssl
import time
from collections.abc import Callable, Iterable, Iterator

from smartgw.base.settings.core import Settings
from smartgw.base.telemetry.problem import PartFault, Subject, SubjectKind
from smartgw.state.problems import BUCKET_LOST, NATS_DOWN
from smartgw_hosts.bus.client import Bus

_RECOVERY_SECONDS = 15.0


def make_bus(
    settings: Settings, purpose: str, before: Callable[[], None], on_state: Callable[[bool], None]
) -> Bus:
    """Create a NATS client without starting it. `purpose` is included in the connection name."""
    seed, ca = settings.nats.nkey_seed_file, settings.nats.tls_ca
    return Bus(
        settings.nats.servers,
        name=f"smartgw {settings.cluster} {settings.gateway} {purpose}",
        nkey_seed=None if seed is None else seed.read_text().strip(),
        tls=None if ca is None else ssl.create_default_context(cafile=str(ca)),
        on_state=on_state,
        before=before,
    )


def outage(bus: Bus, hosts: int) -> Iterator[PartFault]:
    """Yield a finding if no NATS server is reachable. `hosts` is the number of healthy hosts."""
    if bus.connected or not bus.fault:
        return
    addresses = bus.addresses
    faults = {bus.failing.get(address, "not responding") for address in addresses}
    refused = all("refused" in fault or "Connect call failed" in fault for fault in faults)
    why = "refused" if refused else "; ".join(sorted(faults))
    facts = {"why": why, "addresses": ", ".join(addresses), "hosts": hosts}
    subject = Subject(SubjectKind.NATS, ", ".join(sorted(addresses)))
    yield PartFault(NATS_DOWN, facts, subject)


def bucket_faults(bus: Bus, faults: Iterable[PartFault]) -> Iterable[PartFault]:
    """Filter a bucket's findings, hiding those caused by a current or recent NATS outage."""
    if not bus.connected:
        return ()
    if bus.back_at is not None and time.monotonic() - bus.back_at < _RECOVERY_SECONDS:
        # NATS itself has confirmed that the bucket is gone, so waiting would only hide the loss.
        return (fault for fault in faults if fault.type is BUCKET_LOST)
    return faults
