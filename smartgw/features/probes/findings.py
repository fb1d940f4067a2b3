"""Compares what a probe has seen with what the gateways should serve (contract 16.18)."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from hashlib import sha256
from typing import Any, Final

ANY_LABEL: Final = "smartgw-probe."
"""Stands for the `*.` of a certificate or a domain. It need not be an app's."""


@dataclass(frozen=True, slots=True)
class ProbeTicket:
    """What a probe asks for, and what it should see.

    Attributes:
        certificate: see `fingerprint`. None: the gateways have no valid one for the hostname.
        https: the gateways serve HTTPS.
    """

    hostname: str
    nonce: str
    generation: int
    certificate: str | None
    https: bool
    port: int


@dataclass(frozen=True, slots=True)
class Sighting:
    """What has answered at one address.

    Attributes:
        fault: why there is no answer in HTTP, or "".
        refused: the answer is an error that some Smart Gateway has made.
        gateway, generation: as a gateway has answered the nonce, or None.
        served: that gateway knows the hostname.
        between: the fields that others have added to the request or to the answer.
        trusted: the gateway knows the proxy that has brought the request.
    """

    address: str
    fault: str = ""
    certificate: str | None = None
    status: int = 0
    refused: bool = False
    gateway: str | None = None
    generation: int | None = None
    served: bool = False
    between: tuple[str, ...] = ()
    trusted: bool = False


def fingerprint(der: bytes) -> str:
    """Return the SHA-256 of a certificate in hex."""
    return sha256(der).hexdigest()


def result_of(
    ticket: ProbeTicket, sightings: Sequence[Sighting], resolver_error: str = ""
) -> dict[str, Any]:
    """Return the result of a probe as JSON values.

    Without sightings, the DNS had no address, unless there is a `resolver_error`.
    """
    found = [(one.address, *finding) for one in sightings for finding in _findings(ticket, one)]
    if resolver_error:
        found = [("", "resolver_failed", "an answer from the resolver", resolver_error)]
    elif not sightings:
        found = [("", "no_address", "an address in the DNS", "none")]
    if ticket.https and ticket.certificate is None and not any(one.trusted for one in sightings):
        found.insert(0, ("", "no_certificate", "a valid certificate", "the gateway has none"))
    members = ("address", "finding", "expected", "observed")
    return {
        "hostname": ticket.hostname,
        "state": "unverified" if found else "verified",
        "expected": {"generation": ticket.generation, "certificate": ticket.certificate},
        "observed": [*map(asdict, sightings)],
        "findings": [dict(zip(members, one, strict=True)) for one in found],
    }


def _findings(ticket: ProbeTicket, seen: Sighting) -> Iterator[tuple[str, str, str]]:
    """Yield each thing that does not fit, with what was expected and what was seen."""
    between = ", ".join(seen.between)
    if seen.fault:
        yield "unreachable", f"a gateway at port {ticket.port}", seen.fault
    elif seen.gateway is None and seen.refused:
        text = (
            f"a gateway that answers {seen.status}: a foreign one, one cut off, or an old version"
        )
        yield "unknown_gateway", "one of our gateways", text
    elif seen.gateway is None:
        text = f"another server, which answers {seen.status}" + (f" ({between})" if between else "")
        yield "wrong_address", "one of our gateways", text
    elif between and not seen.trusted:
        yield "proxy_between", "a direct connection, or a proxy in proxy.trusted", between
    wanted = ticket.certificate
    if wanted and seen.certificate not in (None, wanted) and not seen.trusted:
        yield "other_certificate", f"sha256 {wanted:.16}", f"sha256 {seen.certificate:.16}"
    if seen.gateway is not None and not seen.served and not ticket.hostname.startswith(ANY_LABEL):
        yield "not_served", "an app with this hostname", f"{seen.gateway} knows none"
    if seen.generation is not None and seen.generation < ticket.generation:
        text = f"generation {seen.generation} at {seen.gateway}"
        yield "old_generation", f"generation {ticket.generation} or later", text
