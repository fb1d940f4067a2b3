"""One attempt to obtain a certificate: preflight checks, then the order.

The preflight checks test what the CA is going to validate, so that no order is wasted.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Final

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.features.certificates.acme.accounts import LOCAL, PUBLIC_CAS, CaAccounts
from smartgw.features.certificates.acme.dns_challenge import DnsChallengePublisher
from smartgw.features.certificates.acme.inventory import CertificateInventory
from smartgw.features.certificates.acme.order_lease import OrderLease, PreflightFailed, in_thread
from smartgw.features.certificates.acme.propagation import PropagationTracker
from smartgw.features.certificates.advice import failure_code
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.features.certificates.probes.findings import ORIGIN_CERTIFICATE_REJECTED
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.certificates.sites import Site
from smartgw.features.domains.names import is_wildcard, proof_domain
from smartgw.features.domains.prober import AddressCheck, fetch
from smartgw.features.domains.proofs import PROVEN, FileCheck, ProofFailure
from smartgw.features.domains.settings import DomainsConfig
from smartgw.settings.gateway import Settings
from smartgw.state.interface import StateUnavailable
from smartgw_certs.account import AccountInfo, ChallengeProof, OrderFailed, OrderRequest
from smartgw_certs.admission import ChallengeType, Obstacle, OrderCandidate, RateLimitUsage, admit
from smartgw_certs.caa import Caa, CaaIssuer, CaaLookup, CaaVerdict, is_persistent_proof
from smartgw_certs.checks import CertificateRefused, load_certificate
from smartgw_certs.identifier import identifier
from smartgw_certs.schedule import (
    CLOCK_TOLERANCE,
    DAY,
    NextAction,
    RetryDecision,
    repair_check_delay,
    repair_order_delay,
)
from smartgw_dns.authority import NameServerClient
from smartgw_hosts.tasks import cancel_and_wait

ACME_CHALLENGE_PATH: Final = "/.well-known/acme-challenge/"
PERSIST_LABEL: Final = "_validation-persist"
_MAX_ADDRESSES: Final = 8
_CDN_STRICT: Final = "cdn_strict"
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
        """Fetch the challenge from each address of a hostname. Return an error, or "" on success.

        A blocked address is reported only if there is no other error.
        """
        addresses = await self._resolver.addresses(name)
        if not addresses:
            lookup = await self._resolver.resolve(name, "A")
            if lookup.is_definitive:
                return f"no_address: {name} has no address"
            error = f"resolver_failed: the lookup of {name} ended with {lookup.rcode}"
            return await self.lookup_failure(error)

        silent: set[str] = set()

        async def check_ip(ip: str) -> str:
            async def resolve_to_ip(_: str) -> tuple[str, ...]:
                return (ip,)

            check = FileCheck(name, f"{ACME_CHALLENGE_PATH}{token}", answer, self._port())
            result = await fetch(check, resolve_to_ip, self._check_address)
            if result.reason is ProofFailure.HTTP_UNREACHABLE and not check.status:
                silent.add(ip)
            is_shared = ip in self._own_addresses and self._port() not in self._own_ports
            if is_shared and check.status and result != PROVEN:
                return f"port_taken: {ip}: {result.seen}"
            if check.url.startswith("https:") and check.status >= 502:
                reason = _CDN_STRICT if check.status in _TLS_ERRORS else "cdn_origin_error"
                return (
                    f"{reason}: {ip}: a CDN redirects the challenge to HTTPS, and then answers "
                    f"{check.status}"
                )
            return "" if result == PROVEN else f"{result.reason}: {ip}: {result.seen}"

        addresses = addresses[:_MAX_ADDRESSES]
        results = dict(zip(addresses, await asyncio.gather(*map(check_ip, addresses)), strict=True))
        # Without hairpin NAT, a gateway can connect neither to its own public address nor to those
        # of its neighbors. Only the CA can then tell, and failed orders are limited anyway.
        untestable = () if silent.isdisjoint(self._own_addresses) else silent
        errors = [error for ip, error in results.items() if error and ip not in untestable]
        return min(
            errors, key=lambda item: item.startswith(ProofFailure.ADDRESS_REFUSED), default=""
        )

    async def lookup_failure(self, error: str) -> str:
        """Return `error`, which blames a domain, only if the gateway can resolve other names."""
        if await self._resolver.has_working_resolver():
            return error
        return f"{ProofFailure.GATEWAY_RESOLVER}: the gateway's own DNS resolver does not answer"

    async def caa(self, domain: str, issuer: CaaIssuer) -> CaaVerdict:
        """Check whether a domain's CAA records allow a CA to issue certificates."""
        lookup, verdict = CaaLookup(domain, issuer), None
        while verdict is None:
            response = await self._resolver.resolve(lookup.name, "CAA")
            records = [Caa(*item) for item in response.caa] if response.is_definitive else None
            verdict = lookup.feed(records, response.target)
        return verdict

    async def persistent_records(self, domain: str) -> list[str]:
        """Return the domain's dns-persist-01 TXT records."""
        response = await self._resolver.resolve(f"{PERSIST_LABEL}.{proof_domain(domain)}", "TXT")
        return [text.decode("utf-8", "replace") for text in response.texts]


MAX_ISSUE_HISTORY: Final = 5

_log = logging.getLogger(__name__)


class Orderer:
    """Orders certificates. Orders run concurrently unless they share a DNS challenge record."""

    def __init__(
        self,
        settings: Callable[[], Settings],
        inventory: CertificateInventory,
        accounts: CaAccounts,
        encryptor: Encryptor,
        proofs: DnsChallengePublisher,
        preflight: PreflightChecks,
        propagation: PropagationTracker,
        clock: Callable[[], float],
    ) -> None:
        self.accounts = accounts
        self._settings = settings
        self._encryptor = encryptor
        self._proofs = proofs
        self._clock = clock
        self.preflight = preflight
        self._propagation = propagation
        self._inventory = inventory

    async def order(
        self, order: OrderLease, site: Site, ca: str, usage: RateLimitUsage
    ) -> RetryDecision | None:
        """Run an order and store its progress. Return how to retry if it failed, or None.

        Raises:
            Conflict: Another gateway has taken over the order.
            StateUnavailable: The order's progress cannot be stored.
        """
        _log.info("certificates: ordering a certificate for %s from %s", site.names[0], ca)
        lease_task = asyncio.create_task(order.keep_alive(), name="certificate lease")
        order_task = asyncio.create_task(self._sign(order, site, ca, usage), name="certificate")
        decision = None
        full_reason = ""
        try:
            await asyncio.wait((order_task, lease_task), return_when=asyncio.FIRST_COMPLETED)
            if lease_task.done():
                lease_task.result()
            updated = self._issued_record(order.record, ca, *await order_task)
        except PreflightFailed as rejection:
            updated = order.record.preflight_failed(
                str(rejection), int(self._clock()), max_delay=self._max_check_delay(order, site)
            )
        except (OrderFailed, CertificateRefused, DecryptionError) as error:
            decision = RetryDecision(
                NextAction.OPERATOR
                if isinstance(error, DecryptionError)
                else NextAction.RETRY_LATER
            )
            reason = str(error)
            if isinstance(error, OrderFailed):
                decision = error.consequence
                full_reason = reason
                reason = error.summary(for_tenant=bool(order.record.tenant))
            now, max_delay = int(self._clock()), 0
            if order.record.not_after <= now:
                max_delay = repair_order_delay(
                    failure_code(reason), order.record.failures, usage.orders
                )
            updated = order.record.failed(reason, decision, now, max_delay=max_delay)
        finally:
            await cancel_and_wait(lease_task, order_task)
        await order.write(updated)
        if updated.reason:
            _log.warning(
                "certificates: cannot obtain a certificate for %s: %s",
                site.names[0],
                full_reason or updated.reason,
            )
        else:
            _log.info("certificates: the new certificate for %s is active", site.names[0])
        return decision

    def _max_check_delay(self, order: OrderLease, site: Site) -> int:
        """Return the limit on the backoff after a failed check, or 0 for the default."""
        # A DNS challenge is published only after the CA has accepted, and counted, an order.
        has_ordered = order.txt_name is not None
        if has_ordered or order.record.not_after > self._clock():
            return 0
        # Abandoned custom domains must not delay the gateways' own hostnames.
        return repair_check_delay(0 if site.app_id is None else len(self._inventory.waiting))

    async def _sign(
        self, order: OrderLease, site: Site, ca: str, usage: RateLimitUsage
    ) -> tuple[bytes, bytes]:
        if ca == LOCAL:
            root = await self.accounts.private_ca(site.names[0])
            return await in_thread(lambda: root.sign(site.names, self._clock()))
        account = await self.accounts.account(ca)
        account_info = await in_thread(account.ensure_registered)
        challenge_types = await self._admit(
            order, site, account_info, usage, public=ca in PUBLIC_CAS
        )
        previous = order.record
        request = OrderRequest(
            site.names,
            challenge_types,
            self._settings().section(AcmeConfig).profile or "",
            previous.id if previous.issued is not None and previous.ca == ca else "",
        )
        loop = asyncio.get_running_loop()

        def prove(proofs: Sequence[ChallengeProof]) -> None:
            publishing = self._prove(order, proofs, site.txt_name)
            asyncio.run_coroutine_threadsafe(publishing, loop).result()

        if site.txt_name is None:
            return await in_thread(lambda: account.order(request, prove))
        async with self._inventory.challenge_lock(site.txt_name, site.names[0]):
            try:
                return await in_thread(lambda: account.order(request, prove))
            finally:
                if order.txt_name is not None:
                    # A failed cleanup must not lose the certificate. The next order overwrites the
                    # record.
                    with contextlib.suppress(PreflightFailed, StateUnavailable):
                        await self._proofs.put(order.txt_name, ())

    # ---- before the order ----

    async def _admit(
        self,
        order: OrderLease,
        site: Site,
        account_info: AccountInfo,
        usage: RateLimitUsage,
        *,
        public: bool,
    ) -> list[ChallengeType]:
        """Return the usable challenge types, best first. Raises PreflightFailed."""
        name, record = site.names[0], order.record
        usable_types, error = set[ChallengeType](), ""
        caa = {site.challenge_type: await self._caa_error(site, account_info, site.challenge_type)}
        if await self._has_persistent_proof(site, account_info):
            usable_types.add(ChallengeType.DNS_PERSIST)
            caa[ChallengeType.DNS_PERSIST] = await self._caa_error(
                site, account_info, ChallengeType.DNS_PERSIST
            )
        elif site.challenge_type is ChallengeType.HTTP and not caa[ChallengeType.HTTP]:
            error = await self._http_error(order, name)
            if not error:
                order.record = replace(order.record, skip_preflight=False)
            elif error.startswith(_CDN_STRICT):
                # Even a forced order would fail, and the CA's error would hide the cause.
                raise PreflightFailed(error)
            elif record.skip_preflight or (
                # An internal CA may be able to reach a private address.
                error.startswith(ProofFailure.ADDRESS_REFUSED) and not public
            ):
                error = ""
        if site.txt_name is not None:
            error = await self._proofs.shadowing_error(site.txt_name, self._settings().base_domains)
        if not error and (site.challenge_type is ChallengeType.HTTP or site.txt_name is not None):
            usable_types.add(site.challenge_type)
        decision = admit(
            OrderCandidate(
                name, served=True, retired=False, next_at=0.0, renews=record.renews(self._clock())
            ),
            self._clock(),
            enabled=True,
            others=(),
            usable_types=usable_types,
            caa=[challenge_type for challenge_type, rejection in caa.items() if not rejection],
            usage=usage,
        )
        if isinstance(decision, Obstacle):
            messages = {Obstacle.NO_CHALLENGE: error, Obstacle.CAA: caa[site.challenge_type]}
            raise PreflightFailed(messages.get(decision) or decision.value)
        return [
            decision,
            *(
                challenge_type
                for challenge_type in usable_types
                if challenge_type is not decision and not caa[challenge_type]
            ),
        ]

    async def _has_persistent_proof(self, site: Site, account_info: AccountInfo) -> bool:
        """Return whether every name of a site has a valid dns-persist-01 record."""
        issuer = CaaIssuer(
            account_info.caa_identities, account_info.account, ChallengeType.DNS_PERSIST
        )
        for name in site.names:
            texts = await self.preflight.persistent_records(name)
            wildcard = is_wildcard(name)
            if not any(
                is_persistent_proof(item, issuer, self._clock(), wildcard=wildcard)
                for item in texts
            ):
                return False
        return True

    async def _caa_error(
        self, site: Site, account_info: AccountInfo, challenge_type: ChallengeType
    ) -> str:
        """Return the reason why the CAA records prevent an order, or "" if they allow it."""
        if not account_info.caa_identities:
            return ""
        issuer = CaaIssuer(account_info.caa_identities, account_info.account, challenge_type)
        for name in site.names:
            verdict = await self.preflight.caa(name, issuer)
            if verdict is CaaVerdict.UNCLEAR:
                return await self.preflight.lookup_failure(
                    f"{ProofFailure.NO_ANSWER}: the name servers of {name} do not answer CAA "
                    "queries"
                )
            if verdict is CaaVerdict.FORBIDDEN:
                issuer_text = (
                    f"{account_info.caa_identities[0]} with account {account_info.account} and "
                    f"challenge {challenge_type.value}"
                )
                return f"{Obstacle.CAA}: the CAA records of {name} do not allow {issuer_text}"
        return ""

    async def _http_error(self, order: OrderLease, name: str) -> str:
        """Return the reason why an HTTP challenge would fail for a hostname, or "" if none."""
        token = secrets.token_urlsafe(32)
        answer = f"{token}.{secrets.token_urlsafe(32)}"
        await order.write(replace(order.record, answers=((token, answer),)))
        await self._propagation.wait_for_revision(order.revision)
        if error := await self.preflight.check_http(name, token, answer):
            return error
        # Request checks from other clusters only after every gateway serves the challenge response.
        await order.write(replace(order.record, preflight_requested=True))
        clusters = self._settings().section(DomainsConfig).quorum or 2
        return await self._propagation.remote_error(token, clusters - 1)

    # ---- the order ----

    async def _prove(
        self, order: OrderLease, proofs: Sequence[ChallengeProof], txt_name: str | None
    ) -> None:
        """Publish the challenge responses and wait until they are visible everywhere."""
        if not proofs:
            return
        if txt_name is None:
            answers = tuple((proof.token, proof.answer) for proof in proofs)
            await order.write(replace(order.record, answers=answers, preflight_requested=False))
            await self._propagation.wait_for_revision(order.revision)
        else:
            order.txt_name = txt_name
            values = [proof.answer for proof in proofs]
            await self._proofs.put(txt_name, values)
            await self._proofs.wait_until_visible(txt_name, values)

    # ---- after the order ----

    def _issued_record(
        self, record: CertificateRecord, ca: str, chain: bytes, key: bytes
    ) -> CertificateRecord:
        """Return the record for a newly issued certificate. Raises CertificateRefused."""
        now = self._clock()
        certificate = load_certificate(chain, key, now, record.names)
        issues = [at for at in record.issued_at if now - 7 * DAY < at <= now + CLOCK_TOLERANCE]
        return CertificateRecord(
            record.names,
            chain=certificate.chain.decode(),
            key=self._encryptor.seal(certificate_key(record.names[0]), key),
            id=identifier(certificate.chain),
            not_before=int(certificate.not_before),
            not_after=int(certificate.not_after),
            ca=ca,
            recent_failures=record.recent_failures,
            issued_at=(*issues, int(now))[-MAX_ISSUE_HISTORY:],
            skip_preflight=record.skip_preflight,
            tenant=record.tenant,
        )
