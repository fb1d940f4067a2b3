"""Creates the gateway's NATS connections from its settings, and reports NATS outages.

This is a separate module because workers do not use NATS, and start about a third faster without
importing the client library.
"""

import time
from collections.abc import Callable, Iterable, Iterator

from smartgw.base.os.network import has_address
from smartgw.settings.gateway import Settings
from smartgw.state.problems import BUCKET_LOST, NATS_DOWN
from smartgw.telemetry.problem import Finding, Subject, SubjectKind
from smartgw_hosts.nats_client.client import DialError, NatsClient
from smartgw_hosts.nats_client.credentials import NatsCredentials
from smartgw_hosts.text import read_text, trusting

_RECOVERY_SECONDS = 15.0


def create_nats_client(
    settings: Settings, purpose: str, on_state: Callable[[bool], None]
) -> NatsClient:
    """Create a NATS client without starting it. `purpose` is included in the connection name."""
    seed = settings.nats.nkey_seed_file
    credentials = settings.nats.credentials_file
    ca = settings.nats.tls_ca
    return NatsClient(
        settings.nats.servers,
        name=f"smartgw {settings.cluster} {settings.gateway} {purpose}",
        nkey_seed=None if seed is None else read_text(seed).strip(),
        # These files are read for each connection, so that they can change without a restart.
        credentials=(lambda: NatsCredentials.parse(read_text(credentials)))
        if credentials
        else None,
        tls=(lambda: trusting(ca)) if ca else None,
        on_state=on_state,
        # A machine's own server listens on loopback for as long as no other machine needs it.
        is_local=has_address,
    )


def outage_findings(nats: NatsClient, hosts: int) -> Iterator[Finding]:
    """Yield a finding if no NATS server is reachable. `hosts` is the number of healthy hosts."""
    if nats.connected or not nats.last_error:
        return
    addresses = nats.addresses
    errors = {nats.dial_errors.get(address, DialError("not responding")) for address in addresses}
    refused = all(error.refused for error in errors)
    reason = "refused" if refused else "; ".join(sorted({error.text for error in errors}))
    details = {"why": reason, "addresses": ", ".join(addresses), "hosts": hosts}
    subject = Subject(SubjectKind.NATS, ", ".join(sorted(addresses)))
    yield Finding(NATS_DOWN, details, subject)


def bucket_findings(nats: NatsClient, findings: Iterable[Finding]) -> Iterable[Finding]:
    """Filter a bucket's findings, hiding those caused by a current or recent NATS outage."""
    if not nats.connected:
        return ()
    if (
        nats.reconnected_at is not None
        and time.monotonic() - nats.reconnected_at < _RECOVERY_SECONDS
    ):
        # NATS itself has confirmed that the bucket is gone, so waiting would only hide the loss.
        return (finding for finding in findings if finding.type is BUCKET_LOST)
    return findings
