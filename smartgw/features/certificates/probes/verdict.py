"""Decides what a gateway's own probe says about visitors, who connect from another network."""

import errno
from collections.abc import Sequence, Set
from dataclasses import dataclass, replace
from ipaddress import ip_address
from os import strerror
from typing import Final

from smartgw.features.certificates.probes.findings import (
    CDN_FIXES,
    ProbeObservation,
    ProbeTicket,
    probe_result,
)

PRIVATE_ADDRESS: Final = "the address is private and outside domains.private_networks"
_OTHER_SERVER: Final = ("wrong_address", "unknown_gateway")
_NO_ROUTE: Final = tuple(
    strerror(code).lower()
    for code in (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EMFILE)
)
"""Faults of this machine, such as having no IPv6 connectivity."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Routing:
    """Where a hostname leads.

    Attributes:
        failure: A finding's code, or "" if nothing suggests that visitors are affected.
        detail: The address at fault, and what was observed there.
        reached: Whether a gateway answered at any address.
        ever_reached: Whether that has ever been the case.
        hairpins: Whether gateways have ever answered directly at all of its addresses.
        proxied: Whether gateways answered, and only through a CDN.
        cdn_certificate: Whether a CDN serves the name although the gateway has no valid
            certificate for it.
        since: When `failure` last changed, in Unix seconds.
    """

    failure: str = ""
    detail: str = ""
    reached: bool = False
    ever_reached: bool = False
    hairpins: bool = False
    proxied: bool = False
    cdn_certificate: bool = False
    since: float = 0.0

    @property
    def outcome(self) -> str:
        """What gateways compare to find out whether one of them has an outdated result."""
        return self.failure or ("cdn_certificate_only" if self.cdn_certificate else "")

    def following(self, previous: Routing | None, now: float) -> Routing:
        """Return this result with the history of the previous one."""
        previous = previous or Routing()
        return replace(
            self,
            ever_reached=self.reached or previous.ever_reached,
            hairpins=self.hairpins or previous.hairpins,
            since=previous.since if previous.failure == self.failure else now,
        )


def evaluate_probe(
    ticket: ProbeTicket,
    observations: Sequence[ProbeObservation],
    *,
    own_addresses: Set[str],
    hairpins: bool,
) -> Routing:
    """Interpret the observations at all addresses of a hostname.

    Args:
        own_addresses: The addresses that the installation's own hostnames resolve to.
        hairpins: Whether this gateway is known to reach the installation's public addresses.
    """
    if not observations:
        return Routing(failure="no_address")
    findings = probe_result(ticket, observations)["findings"]
    behind_broken_cdn = {item["address"] for item in findings if item["finding"] in CDN_FIXES}
    answers = [
        item for item in observations if item.gateway and item.address not in behind_broken_cdn
    ]
    direct = [item for item in answers if not item.proxied]
    attempted = [item for item in observations if item.fault not in _NO_ROUTE]
    # A customer's server can relay or imitate a gateway's answer.
    is_own = any(not own_addresses or item.address in own_addresses for item in direct)
    routing = Routing(
        reached=bool(answers),
        hairpins=direct == attempted and is_own,
        proxied=bool(answers) and not direct,
        cdn_certificate=ticket.certificate is None and bool(answers) and not direct,
    )
    conclusive = behind_broken_cdn | {
        item.address
        for item in observations
        if _is_conclusive(ticket, item, own_addresses=own_addresses, hairpins=hairpins)
    }
    failures = {*_OTHER_SERVER, *CDN_FIXES}
    # Clients try the next address when they cannot connect, but not after a wrong response.
    if not answers and len(conclusive) == len(observations):
        failures.add("unreachable")
    for finding in findings:
        code = finding["finding"]
        if code in failures and finding["address"] in conclusive:
            return replace(
                routing,
                failure="wrong_address" if code in _OTHER_SERVER else code,
                detail=f"{finding['address']}: {finding['observed']}",
            )
    if direct and own_addresses:
        for item in observations:
            if item.fault and item.address not in own_addresses:
                # Visitors may find a server there, even if this gateway has no route to it.
                failure = "wrong_address" if item.tls_failed else "stray_address"
                return replace(routing, failure=failure, detail=f"{item.address}: {item.fault}")
    return routing


def _is_conclusive(
    ticket: ProbeTicket, observation: ProbeObservation, *, own_addresses: Set[str], hairpins: bool
) -> bool:
    """Return whether a visitor would observe the same as this gateway."""
    if observation.fault in _NO_ROUTE:
        return False
    if observation.fault == PRIVATE_ADDRESS:
        return bool(own_addresses) and all(ip_address(own).is_global for own in own_addresses)
    if observation.tls_failed and ticket.certificate is None:
        return False  # the gateways themselves refuse the handshake
    if not ticket.https and observation.status // 100 == 3:
        return False  # a load balancer that terminates TLS redirects the probe to HTTPS
    may_be_own = not own_addresses or observation.address in own_addresses
    if may_be_own and observation.refused and observation.status in (429, 503):
        return False  # a busy gateway may reject a probe without looking at its nonce
    if hairpins:
        return True
    # Without hairpin NAT, the router drops the connection or answers with its own web interface.
    return not may_be_own if own_addresses else not observation.fault
