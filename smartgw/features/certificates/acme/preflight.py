"""Tests what the CA is going to validate, so that no order is wasted.

A check fails only if it has received a wrong answer. If it gets none, the cause may be the
gateway's own network, so only the CA can tell.
"""

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from smartgw.features.certificates.probes.findings import ORIGIN_CERTIFICATE_REJECTED
from smartgw.features.domains.names import is_wildcard, proof_domain
from smartgw.features.domains.prober import FETCH_TIMEOUT, AddressCheck, fetch
from smartgw.features.domains.proofs import PROVEN, FileCheck, ProofFailure
from smartgw_certs.caa import Caa, CaaIssuer, CaaLookup, CaaVerdict, hinges_on_unknown_tag
from smartgw_dns.authority import NameServerClient

ACME_CHALLENGE_PATH: Final = "/.well-known/acme-challenge/"
PERSIST_LABEL: Final = "_validation-persist"
_MAX_ADDRESSES: Final = 8
_TLS_ERRORS: Final = (502, 503, ORIGIN_CERTIFICATE_REJECTED)
"""The status codes with which CDNs report that they rejected the origin's certificate."""


class PreflightChecks:
    """Runs the preflight checks for an order.

    `check_address` rejects addresses that must not be dialed. `port` returns the port that CAs use
    for HTTP validation. `own_addresses` are this gateway's public addresses, and `own_ports` are
    its HTTP ports.
    """

    def __init__(
        self,
        resolver: NameServerClient,
        check_address: AddressCheck,
        port: Callable[[], int],
        own_addresses: Collection[str] = (),
        own_ports: Collection[int] = (),
    ) -> None:
        self._resolver = resolver
        self._check_address = check_address
        self._port = port
        self._own_addresses = own_addresses
        self._own_ports = own_ports

    async def check_http(self, name: str, token: str, answer: str) -> str:
        """Fetch the challenge from each address of a hostname. Return an error, or "".

        A blocked address is reported only if there is no other error.
        """
        addresses = await self._resolver.addresses(name)
        if not addresses:
            lookup = await self._resolver.resolve(name, "A")
            if lookup.is_definitive:
                return f"no_address: {name} has no address"
            is_domain_broken = (
                lookup.rcode == "SERVFAIL" and await self._resolver.has_working_resolver()
            )
            error = f"resolver_failed: the lookup of {name} ended with {lookup.rcode}"
            return error if is_domain_broken else ""

        silent: set[str] = set()

        async def check_ip(ip: str) -> str:
            async def resolve_to_ip(_: str) -> tuple[str, ...]:
                return (ip,)

            check = FileCheck(name, f"{ACME_CHALLENGE_PATH}{token}", answer, self._port())
            result = await fetch(check, resolve_to_ip, self._check_address)
            if result.reason is ProofFailure.HTTP_UNREACHABLE:
                if not check.status:
                    silent.add(ip)
                if result.seen == "timeout" or not (check.status or await self._is_reachable(ip)):
                    return ""
            is_shared = ip in self._own_addresses and self._port() not in self._own_ports
            if is_shared and check.status and result != PROVEN:
                return f"port_taken: {ip}: {result.seen}"
            if check.url.startswith("https:") and check.status >= 502:
                reason = "cdn_strict" if check.status in _TLS_ERRORS else "cdn_origin_error"
                return (
                    f"{reason}: {ip}: a CDN redirects the challenge to HTTPS, and then answers "
                    f"{check.status}"
                )
            return "" if result == PROVEN else f"{result.reason}: {ip}: {result.seen}"

        addresses = addresses[:_MAX_ADDRESSES]
        results = dict(zip(addresses, await asyncio.gather(*map(check_ip, addresses)), strict=True))
        # Without hairpin NAT, a router refuses connections to the gateway's own public address and
        # to those of its neighbors.
        untestable = () if silent.isdisjoint(self._own_addresses) else silent
        errors = [error for ip, error in results.items() if error and ip not in untestable]
        return min(
            errors, key=lambda item: item.startswith(ProofFailure.ADDRESS_REFUSED), default=""
        )

    async def _is_reachable(self, ip: str) -> bool:
        """Return whether a machine at this address accepts or refuses a connection."""
        try:
            async with asyncio.timeout(FETCH_TIMEOUT):
                _, writer = await asyncio.open_connection(ip, self._port())
        except OSError as error:
            return isinstance(error, ConnectionRefusedError | ConnectionResetError)
        writer.close()
        return True

    async def caa(self, domain: str, issuer: CaaIssuer) -> CaaVerdict:
        """Check whether a domain's CAA records allow a CA to issue certificates."""
        lookup, verdict = CaaLookup(domain, issuer), None
        while verdict is None:
            response = await self._resolver.resolve(lookup.name, "CAA")
            records = [Caa(*item) for item in response.caa] if response.is_definitive else None
            verdict = lookup.feed(records, response.target)
        if verdict is CaaVerdict.FORBIDDEN and hinges_on_unknown_tag(
            records or (), issuer, wildcard=is_wildcard(domain)
        ):
            return CaaVerdict.UNCLEAR
        return verdict

    async def persistent_records(self, domain: str) -> list[str]:
        """Return the domain's dns-persist-01 TXT records."""
        response = await self._resolver.resolve(f"{PERSIST_LABEL}.{proof_domain(domain)}", "TXT")
        return [text.decode("utf-8", "replace") for text in response.texts]
