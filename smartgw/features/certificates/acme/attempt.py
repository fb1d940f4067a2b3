"""One attempt to obtain a certificate: preflight checks, then the order (contract 9.1 to 9.3).

The preflight checks test what the CA is going to validate, so that no order is wasted.
"""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final
from weakref import WeakValueDictionary

from smartgw.base.settings.core import Settings
from smartgw.base.vault import Locked, Vault
from smartgw.features.certificates.acme.authorities import KNOWN, LOCAL, Authorities
from smartgw.features.certificates.acme.dns_challenge import DnsProofs
from smartgw.features.certificates.acme.order_lease import HeldOrder, NotOrdered, in_thread
from smartgw.features.certificates.acme.propagation import Witnesses
from smartgw.features.certificates.data.records import CertificateRecord, certificate_key
from smartgw.features.certificates.settings import AcmeConfig
from smartgw.features.certificates.sites import Site
from smartgw.features.domains.names import is_wildcard, proven_at
from smartgw.features.domains.prober import Judge, fetch
from smartgw.features.domains.proofs import PROVEN, FileLook, ProofFault
from smartgw.features.domains.settings import DomainsConfig
from smartgw.state.interface import StateUnavailable
from smartgw_certs.account import AuthorityFacts, ChallengeProof, OrderFailed, OrderWanted
from smartgw_certs.admission import Obstacle, Used, Wanted, Way, admit
from smartgw_certs.caa import Caa, CaaLook, CaaQuestion, CaaVerdict, persists
from smartgw_certs.checks import CertificateRefused, read
from smartgw_certs.identifier import identifier
from smartgw_certs.schedule import DAY, Consequence, Then
from smartgw_dns.authority import Authority

ACME_FOLDER: Final = "/.well-known/acme-challenge/"
PERSIST_LABEL: Final = "_validation-persist"
_MOST_ADDRESSES: Final = 8


class OwnLook:
    """Runs the preflight checks for an order.

    `check_address` rejects addresses that must not be dialed. `port` returns the port that CAs use
    for HTTP validation.
    """

    def __init__(self, authority: Authority, judge: Judge, port: Callable[[], int]) -> None:
        self._authority = authority
        self._judge = judge
        self._port = port

    async def over_http(self, name: str, token: str, answer: str) -> str:
        """Fetch the challenge from each address of a hostname. Return an error, or "" on success.

        A blocked address is reported only if there is no other error.
        """
        addresses = await self._authority.addresses(name)
        if not addresses:
            return f"{ProofFault.HTTP_UNREACHABLE}: {name} has no address"

        async def at(ip: str) -> str:
            async def only(_: str) -> tuple[str, ...]:
                return (ip,)

            look = FileLook(name, f"{ACME_FOLDER}{token}", answer, self._port())
            found = await fetch(look, only, self._judge)
            return "" if found == PROVEN else f"{found.reason}: {ip}: {found.seen}"

        faults = [*filter(None, await asyncio.gather(*map(at, addresses[:_MOST_ADDRESSES])))]
        return min(faults, key=lambda one: one.startswith(ProofFault.ADDRESS_REFUSED), default="")

    async def caa(self, domain: str, question: CaaQuestion) -> CaaVerdict:
        """Check whether a domain's CAA records allow a CA to issue certificates."""
        look, verdict = CaaLook(domain, question), None
        while verdict is None:
            said = await self._authority.resolve(look.name, "CAA")
            records = [Caa(*one) for one in said.caa] if said.answers else None
            verdict = look.take(records, said.target)
        return verdict

    async def persistent(self, domain: str) -> list[str]:
        """Return the domain's dns-persist-01 TXT records."""
        said = await self._authority.resolve(f"{PERSIST_LABEL}.{proven_at(domain)}", "TXT")
        return [text.decode("utf-8", "replace") for text in said.texts]


MOST_ISSUES: Final = 5

_log = logging.getLogger(__name__)


class Orderer:
    """Orders certificates. Several orders can run at once."""

    def __init__(
        self,
        settings: Callable[[], Settings],
        authorities: Authorities,
        vault: Vault,
        proofs: DnsProofs,
        looks: OwnLook,
        witnesses: Witnesses,
        wall: Callable[[], float],
    ) -> None:
        self.authorities = authorities
        self._settings = settings
        self._vault = vault
        self._proofs = proofs
        self._wall = wall
        self.looks = looks
        self._witnesses = witnesses
        self._ordering = WeakValueDictionary[str, asyncio.Lock]()

    async def order(
        self, order: HeldOrder, site: Site, authority: str, used: Used
    ) -> Consequence | None:
        """Run an order and store its progress. Return how to retry if it failed, or None.

        Raises:
            Conflict: Another gateway has taken over the order.
            StateUnavailable: The order's progress cannot be stored.
        """
        _log.info("certificates: ordering a certificate for %s from %s", site.names[0], authority)
        keeping = asyncio.create_task(order.keep(), name="certificate lease")
        doing = asyncio.create_task(self._sign(order, site, authority, used), name="certificate")
        follows = None
        try:
            await asyncio.wait((doing, keeping), return_when=asyncio.FIRST_COMPLETED)
            if keeping.done():
                keeping.result()
            after = self._issued(order.record, authority, *await doing)
        except NotOrdered as refused:
            after = order.record.unordered(str(refused), int(self._wall()))
        except (OrderFailed, CertificateRefused, Locked) as failed:
            follows = Consequence(Then.OPERATOR if isinstance(failed, Locked) else Then.LATER)
            if isinstance(failed, OrderFailed):
                follows = failed.consequence
            after = order.record.failed(str(failed), follows, int(self._wall()))
        finally:
            for task in (keeping, doing):
                task.cancel()
            if order.shown_at is not None:
                # A failed cleanup must not lose the certificate. The next order overwrites the
                # record.
                with contextlib.suppress(NotOrdered, StateUnavailable):
                    await self._proofs.put(order.shown_at, ())
        await order.write(after)
        if after.reason:
            _log.warning(
                "certificates: cannot obtain a certificate for %s: %s", site.names[0], after.reason
            )
        else:
            _log.info("certificates: the new certificate for %s is active", site.names[0])
        return follows

    async def _sign(
        self, order: HeldOrder, site: Site, authority: str, used: Used
    ) -> tuple[bytes, bytes]:
        if authority == LOCAL:
            root = await self.authorities.own(site.names[0])
            return await in_thread(lambda: root.sign(site.names, self._wall()))
        account = await self.authorities.account(authority)
        facts = await in_thread(account.ask)
        ways = await self._admit(order, site, facts, used, public=authority in KNOWN)
        before = order.record
        wanted = OrderWanted(
            site.names,
            ways,
            self._settings().section(AcmeConfig).profile or "",
            before.id if before.issued is not None and before.authority == authority else "",
        )
        loop = asyncio.get_running_loop()

        def prove(proofs: Sequence[ChallengeProof]) -> None:
            shown = self._prove(order, proofs, site.shown_at)
            asyncio.run_coroutine_threadsafe(shown, loop).result()

        # A tenant's orders run one at a time, because two of its names can share a DNS challenge
        # record. The tenant's servers control how long validation takes, so other tenants must not
        # wait in the same queue.
        queue = "gateway" if site.app_id is None else f"tenant {before.tenant}"
        async with self._ordering.setdefault(queue, asyncio.Lock()):
            return await in_thread(lambda: account.order(wanted, prove))

    # ---- before the order ----

    async def _admit(
        self,
        order: HeldOrder,
        site: Site,
        facts: AuthorityFacts,
        used: Used,
        *,
        public: bool,
    ) -> list[Way]:
        """Return the usable challenge types, best first. Raises PreflightFailed."""
        name, record = site.names[0], order.record
        open_ways, fault = set[Way](), ""
        caa = {site.way: await self._caa(site, facts, site.way)}
        if await self._persists(site, facts):
            open_ways.add(Way.DNS_PERSIST)
            caa[Way.DNS_PERSIST] = await self._caa(site, facts, Way.DNS_PERSIST)
        elif site.way is Way.HTTP and not caa[Way.HTTP]:
            fault = await self._unreachable(order, name)
            if not fault:
                order.record = replace(order.record, unseen=False)
            elif record.unseen or (
                # An internal CA may be able to reach a private address.
                fault.startswith(ProofFault.ADDRESS_REFUSED) and not public
            ):
                fault = ""
        if not fault and (site.way is Way.HTTP or site.shown_at is not None):
            open_ways.add(site.way)
        found = admit(
            Wanted(
                name, served=True, retired=False, next_at=0.0, renews=record.renews(self._wall())
            ),
            self._wall(),
            on=True,
            others=(),
            open_ways=open_ways,
            caa=[way for way, refused in caa.items() if not refused],
            used=used,
        )
        if isinstance(found, Obstacle):
            told = {Obstacle.NO_WAY: fault, Obstacle.CAA: caa[site.way]}
            raise NotOrdered(told.get(found) or found.value)
        return [found, *(way for way in open_ways if way is not found and not caa[way])]

    async def _persists(self, site: Site, facts: AuthorityFacts) -> bool:
        """Return whether every name of a site has a valid dns-persist-01 record."""
        question = CaaQuestion(facts.signs_as, facts.account, Way.DNS_PERSIST)
        for name in site.names:
            texts = await self.looks.persistent(name)
            wildcard = is_wildcard(name)
            if not any(persists(one, question, self._wall(), wildcard=wildcard) for one in texts):
                return False
        return True

    async def _caa(self, site: Site, facts: AuthorityFacts, way: Way) -> str:
        """Return the reason why the CAA records prevent an order, or "" if they allow it."""
        if not facts.signs_as:
            return ""
        question = CaaQuestion(facts.signs_as, facts.account, way)
        for name in site.names:
            verdict = await self.looks.caa(name, question)
            if verdict is CaaVerdict.UNCLEAR:
                return (
                    f"{ProofFault.NO_ANSWER}: the name servers of {name} do not answer CAA queries"
                )
            if verdict is CaaVerdict.FORBIDDEN:
                wanted = (
                    f"{facts.signs_as[0]} with account {facts.account} and challenge {way.value}"
                )
                return f"{Obstacle.CAA}: the CAA records of {name} do not allow {wanted}"
        return ""

    async def _unreachable(self, order: HeldOrder, name: str) -> str:
        """Return the reason why an HTTP challenge would fail for a hostname, or "" if none."""
        token = secrets.token_urlsafe(32)
        answer = f"{token}.{secrets.token_urlsafe(32)}"
        await order.write(replace(order.record, answers=((token, answer),)))
        await self._witnesses.agree(order.revision)
        if fault := await self.looks.over_http(name, token, answer):
            return fault
        # Ask other clusters to check only now that every gateway serves the response.
        await order.write(replace(order.record, looking=True))
        clusters = self._settings().section(DomainsConfig).quorum or 2
        return await self._witnesses.fault_elsewhere(token, clusters - 1)

    # ---- the order ----

    async def _prove(
        self, order: HeldOrder, proofs: Sequence[ChallengeProof], place: str | None
    ) -> None:
        """Publish the challenge responses and wait until they are visible everywhere."""
        if not proofs:
            return
        if place is None:
            answers = tuple((proof.token, proof.answer) for proof in proofs)
            await order.write(replace(order.record, answers=answers, looking=False))
            await self._witnesses.agree(order.revision)
        else:
            order.shown_at = place
            values = [proof.answer for proof in proofs]
            await self._proofs.put(place, values)
            await self._proofs.shown(place, values)

    # ---- after the order ----

    def _issued(
        self, record: CertificateRecord, authority: str, chain: bytes, key: bytes
    ) -> CertificateRecord:
        """Return the record for a newly issued certificate. Raises CertificateRefused."""
        now = self._wall()
        found = read(chain, key, now, record.names)
        issues = [at for at in record.issues if at > now - 7 * DAY]
        return CertificateRecord(
            record.names,
            chain=found.chain.decode(),
            key=self._vault.seal(certificate_key(record.names[0]), key),
            id=identifier(found.chain),
            not_before=int(found.not_before),
            not_after=int(found.not_after),
            authority=authority,
            lately=record.lately,
            issues=(*issues, int(now))[-MOST_ISSUES:],
            unseen=record.unseen,
            tenant=record.tenant,
        )
