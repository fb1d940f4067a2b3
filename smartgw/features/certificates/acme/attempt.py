"""One attempt to obtain a certificate: preflight checks, then the order.

A failed check delays the order, but now and then the CA is asked anyway, and its answer counts.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from smartgw.base.encryption import DecryptionError, Encryptor
from smartgw.features.certificates.acme.accounts import LOCAL, PUBLIC_CAS, CaAccounts
from smartgw.features.certificates.acme.dns_challenge import (
    HIDES_CNAME_TARGETS,
    DnsChallengePublisher,
)
from smartgw.features.certificates.acme.inventory import CertificateInventory
from smartgw.features.certificates.acme.order_lease import OrderLease, PreflightFailed, in_thread
from smartgw.features.certificates.acme.preflight import PreflightChecks
from smartgw.features.certificates.acme.propagation import PropagationTracker
from smartgw.features.certificates.advice import INTERNAL_ERROR, failure_code
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.certificates.sites import Site
from smartgw.features.domains.names import is_wildcard
from smartgw.features.domains.proofs import ProofFailure
from smartgw.features.domains.settings import DomainsConfig
from smartgw.settings.gateway import Settings
from smartgw.state.interface import Conflict, StateUnavailable
from smartgw_certs.account import AccountInfo, ChallengeProof, OrderFailed, OrderRequest
from smartgw_certs.admission import ChallengeType, Obstacle, choose_challenges
from smartgw_certs.caa import CaaIssuer, CaaVerdict, is_persistent_proof
from smartgw_certs.checks import CertificateRefused, load_certificate
from smartgw_certs.identifier import identifier
from smartgw_certs.schedule import (
    NextAction,
    RetryDecision,
    repair_check_delay,
    repair_order_delay,
)
from smartgw_hosts.tasks import first_of

_VALIDATION_ERRORS: Final = ("connection", "dns", "unauthorized")
"""The ACME errors that describe only the domain, so that its owner may read them."""
_KEEP_CERTIFICATE_SECONDS: Final = 86_400.0
"""How long a certificate that could not be stored is used instead of a new order."""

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
        self._unstored: dict[tuple[str, ...], tuple[float, CertificateRecord]] = {}
        """The certificates that were issued while NATS was unavailable, with their times."""

    async def order(
        self, order: OrderLease, site: Site, ca: str, account_orders: int
    ) -> RetryDecision | None:
        """Run an order and store its progress. Return how to retry if it failed, or None.

        `account_orders` is the number of orders that count toward the account's rate limit.

        Raises:
            Conflict: Another gateway has taken over the order.
            StateUnavailable: The order's progress cannot be stored.
        """
        if (issued := self._take_unstored(order.record)) is not None:
            await self._store(order, issued)
            _log.info("certificates: the new certificate for %s is active", site.names[0])
            return None
        _log.info("certificates: ordering a certificate for %s from %s", site.names[0], ca)
        decision = None
        full_reason = ""
        try:
            signed = await first_of(order.keep_alive(), self._sign(order, site, ca, account_orders))
            updated = self._issued_record(order.record, ca, *signed)
        except PreflightFailed as rejection:
            # A DNS challenge is published only after the CA has accepted, and counted, an order.
            has_ordered = order.txt_name is not None
            max_delay = 0 if has_ordered else self._max_check_delay(order, site)
            updated = order.record.preflight_failed(
                str(rejection), int(self._clock()), max_delay=max_delay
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
            updated = self._failed_record(order, site, reason, decision, account_orders)
        except Conflict, StateUnavailable:
            raise
        except Exception:  # otherwise the order would seem to run forever
            _log.exception("certificates: the order for %s failed unexpectedly", site.names[0])
            decision = RetryDecision(NextAction.RETRY_LATER)
            updated = self._failed_record(order, site, INTERNAL_ERROR, decision, account_orders)
        await self._store(order, updated)
        if updated.reason:
            _log.warning(
                "certificates: cannot obtain a certificate for %s: %s",
                site.names[0],
                full_reason or updated.reason,
            )
        else:
            _log.info("certificates: the new certificate for %s is active", site.names[0])
        return decision

    async def _store(self, order: OrderLease, record: CertificateRecord) -> None:
        """Store an order's result. If that fails, keep a new certificate for the next attempt.

        Another order would count toward the CA's rate limits again.
        """
        try:
            await order.write(record)
        except StateUnavailable:
            if not record.reason:
                self._unstored[record.names] = self._clock(), record
            raise

    def _take_unstored(self, current: CertificateRecord) -> CertificateRecord | None:
        """Return the certificate that an earlier attempt could not store, if it is still needed."""
        oldest = self._clock() - _KEEP_CERTIFICATE_SECONDS
        self._unstored = {names: kept for names, kept in self._unstored.items() if kept[0] > oldest}
        _, issued = self._unstored.pop(current.names, (0.0, None))
        if issued is None or issued.not_after <= self._clock():
            return None
        # The write may have succeeded after all, or another gateway may have finished the order.
        is_superseded = current.id == issued.id or current.not_before > issued.not_before
        return None if is_superseded else issued

    def _failed_record(
        self,
        order: OrderLease,
        site: Site,
        reason: str,
        decision: RetryDecision,
        account_orders: int,
    ) -> CertificateRecord:
        """Return the record after a failed order. Our own findings come first in its reason."""
        record, now, code = order.record, int(self._clock()), failure_code(reason)
        answer = f"; the CA reports {reason}" if code in _VALIDATION_ERRORS else ""
        if order.overridden and decision.failed and not decision.wait:
            max_delay = self._max_check_delay(order, site)
            return record.override_failed(order.overridden + answer, now, max_delay=max_delay)
        if order.lagging and answer:
            reason = f"{ProofFailure.NOT_PROPAGATED}: {', '.join(order.lagging)}{answer}"
        max_delay = 0
        if record.not_after <= now:
            max_delay = repair_order_delay(code, record.failures, account_orders)
        return record.failed(reason, decision, now, max_delay=max_delay)

    def _max_check_delay(self, order: OrderLease, site: Site) -> int:
        """Return the limit on the backoff after a failed check, or 0 for the default."""
        if order.record.not_after > self._clock():
            return 0
        # Abandoned custom domains must not delay the gateways' own hostnames.
        return repair_check_delay(0 if site.app_id is None else len(self._inventory.waiting))

    async def _sign(
        self, order: OrderLease, site: Site, ca: str, account_orders: int
    ) -> tuple[bytes, bytes]:
        if ca == LOCAL:
            root = await self.accounts.private_ca(site.names[0])
            return await in_thread(lambda: root.sign(site.names, self._clock()))
        account = await self.accounts.account(ca)
        account_info = await in_thread(account.ensure_registered)
        challenge_types = await self._admit(
            order, site, account_info, account_orders, public=ca in PUBLIC_CAS
        )
        previous = order.record
        request = OrderRequest(
            site.names,
            challenge_types,
            self._settings().section(AcmeConfig).profile or "",
            previous.id if previous.issued is not None and previous.ca == ca else "",
        )
        loop = asyncio.get_running_loop()

        def prove(proofs: Sequence[ChallengeProof]) -> Sequence[ChallengeProof]:
            publishing = self._prove(order, proofs, site.txt_name)
            return asyncio.run_coroutine_threadsafe(publishing, loop).result()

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
        account_orders: int,
        *,
        public: bool,
    ) -> list[ChallengeType]:
        """Return the challenge types to order with, best first. Raises PreflightFailed."""
        may_override = order.record.overrides_checks(self._clock(), account_orders)
        try:
            challenge_types = await self._check(order, site, account_info, public=public)
        except PreflightFailed as failure:
            # This check protects the traffic of other domains, which is not for the CA to decide.
            if not may_override or str(failure).startswith(HIDES_CNAME_TARGETS):
                raise
            order.overridden = str(failure)
            can_publish = site.challenge_type is ChallengeType.HTTP or site.txt_name is not None
            challenge_types = [site.challenge_type if can_publish else ChallengeType.DNS_PERSIST]
            _log.info("certificates: asking the CA although a check failed: %s", failure)
        # If the CA proves the check wrong, the renewals do not wait for it again.
        if order.record.skip_preflight != bool(order.overridden):
            await order.write(replace(order.record, skip_preflight=bool(order.overridden)))
        return challenge_types

    async def _check(
        self, order: OrderLease, site: Site, account_info: AccountInfo, *, public: bool
    ) -> list[ChallengeType]:
        """Return the challenge types that pass the checks, best first. Raises PreflightFailed."""
        name = site.names[0]
        usable_types, error = set[ChallengeType](), ""
        caa = {site.challenge_type: await self._caa_error(site, account_info, site.challenge_type)}
        if await self._has_persistent_proof(site, account_info):
            usable_types.add(ChallengeType.DNS_PERSIST)
            caa[ChallengeType.DNS_PERSIST] = await self._caa_error(
                site, account_info, ChallengeType.DNS_PERSIST
            )
        elif site.challenge_type is ChallengeType.HTTP and not caa[ChallengeType.HTTP]:
            error = await self._http_error(order, name)
            if error.startswith(ProofFailure.ADDRESS_REFUSED) and not public:
                error = ""  # an internal CA may be able to reach a private address
        if site.txt_name is not None:
            error = await self._proofs.shadowing_error(site.txt_name, self._settings().base_domains)
        if not error and (site.challenge_type is ChallengeType.HTTP or site.txt_name is not None):
            usable_types.add(site.challenge_type)
        allowed = [challenge_type for challenge_type, rejection in caa.items() if not rejection]
        choice = choose_challenges(name, usable_types=usable_types, caa=allowed)
        if isinstance(choice, Obstacle):
            caa_error = next(filter(None, caa.values()), "") if choice is Obstacle.CAA else ""
            raise PreflightFailed(error or caa_error or choice.value)
        return choice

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
        """Return the reason why the CAA records forbid an order, or "" if they may allow it."""
        if not account_info.caa_identities:
            return ""
        issuer = CaaIssuer(account_info.caa_identities, account_info.account, challenge_type)
        for name in site.names:
            if await self.preflight.caa(name, issuer) is CaaVerdict.FORBIDDEN:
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
    ) -> Sequence[ChallengeProof]:
        """Publish the challenge responses. See `smartgw_certs.account.Prove`."""
        if not proofs:
            return ()
        record = order.record
        if txt_name is None:
            answers = tuple((proof.token, proof.answer) for proof in proofs)
            await order.write(replace(record, answers=answers, preflight_requested=False))
            await self._propagation.wait_for_revision(order.revision)
            return ()
        is_cached = order.txt_name is not None
        order.txt_name = txt_name
        visible = await self._proofs.publish(
            txt_name,
            [proof.answer for proof in proofs],
            # The recent failures outlast a success, so a renewal waits as long as was needed then.
            failed_orders=max(record.failures, len(record.recent_failures)),
            is_cached=is_cached,
        )
        order.lagging = visible.lagging
        return [proof for proof in proofs if proof.answer not in visible.values]

    # ---- after the order ----

    def _issued_record(
        self, record: CertificateRecord, ca: str, chain: bytes, key: bytes
    ) -> CertificateRecord:
        """Return the record for a newly issued certificate. Raises CertificateRefused."""
        now = self._clock()
        certificate = load_certificate(chain, key, now, record.names)
        return CertificateRecord(
            record.names,
            chain=certificate.chain.decode(),
            key=self._encryptor.seal(certificate_key(record.names[0]), key),
            id=identifier(certificate.chain),
            not_before=int(certificate.not_before),
            not_after=int(certificate.not_after),
            ca=ca,
            recent_failures=record.recent_failures,
            issued_at=record.issue_history(ca, int(now), is_limited=ca in PUBLIC_CAS),
            skip_preflight=record.skip_preflight,
            tenant=record.tenant,
        )
