"""Creates the gateway's NATS connections from its settings, and tells when they are down.

This is a separate module, because workers need no bus. Without the client library they start a
third faster.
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
    """Return a connection to the bus, not started. `purpose` is a part of its name."""
    seed, ca = settings.bus.nkey_seed_file, settings.bus.tls_ca
    return Bus(
        settings.bus.servers,
        name=f"smartgw {settings.cluster} {settings.gateway} {purpose}",
        nkey_seed=None if seed is None else seed.read_text().strip(),
        tls=None if ca is None else ssl.create_default_context(cafile=str(ca)),
        on_state=on_state,
        before=before,
    )


def outage(bus: Bus, hosts: int) -> Iterator[PartFault]:
    """Yield a fault if no server could be reached. `hosts` is the number of healthy ones."""
    if bus.connected or not bus.fault:
        return
    addresses = bus.addresses
    faults = {bus.failing.get(address, "does not answer") for address in addresses}
    refused = all("refused" in fault or "Connect call failed" in fault for fault in faults)
    why = "refused" if refused else "; ".join(sorted(faults))
    facts = {"why": why, "addresses": ", ".join(addresses), "hosts": hosts}
    subject = Subject(SubjectKind.NATS, ", ".join(sorted(addresses)))
    yield PartFault(NATS_DOWN, facts, subject)


def bucket_faults(bus: Bus, faults: Iterable[PartFault]) -> Iterable[PartFault]:
    """Filter the faults of a bucket, hiding those that follow from a current or recent outage."""
    if not bus.connected:
        return ()
    if bus.back_at is not None and time.monotonic() - bus.back_at < _RECOVERY_SECONDS:
        # NATS itself has answered that the bucket is gone, so waiting would only hide the loss.
        return (fault for fault in faults if fault.type is BUCKET_LOST)
    return faults
