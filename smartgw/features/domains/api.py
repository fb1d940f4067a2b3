"""The API for custom domains: claim, check, assign and release (contract 7.1, 7.4, 7.8)."""

import asyncio
import base64
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from math import ceil
from typing import TYPE_CHECKING, Annotated, Any, Final

from aiohttp import web
from pydantic import Field

from smartgw.base.hostnames import WILDCARD
from smartgw.control.api import models
from smartgw.control.api.models import Model, NextCursor, Page, Time
from smartgw.control.api.operations import (
    About,
    Access,
    Bound,
    Call,
    Do,
    Endpoints,
    Operation,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.quotas import Metering
from smartgw.control.api.resources import (
    UNAVAILABLE,
    Records,
    clash,
    etag_of,
    no_state,
    not_stored,
    unavailable,
)
from smartgw.control.api.responses import ApiError, rfc3339
from smartgw.control.context import Context
from smartgw.features.apps.queries import get_app, name_holder
from smartgw.features.apps.records import App, app_key
from smartgw.features.domains import hints, lifecycle
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.names import NameRefused, canonical_domain, proven_at
from smartgw.features.domains.proofs import (
    PROVEN,
    DomainProof,
    ProofFault,
    ProofFinding,
    ProofVerdict,
    cname_target,
)
from smartgw.features.domains.public_suffixes import is_public_suffix, registered
from smartgw.features.domains.records import (
    DOMAINS,
    TOKEN_BYTES,
    DomainClaim,
    domain_key,
    get_claim,
)
from smartgw.proxy.auth.jwt import Role
from smartgw.state.desired import Desired
from smartgw.state.interface import Conflict, DurableState, NameTaken, StateUnavailable
from smartgw.state.kinds import Record
from smartgw.state.service import reserved
from smartgw_hosts.protocol.ids import check_app_id

_DOMAIN_CURSOR = 2_000


class DomainListQuery(Page):
    """Selects a page of domains."""

    cursor: Annotated[
        str,
        Field(
            pattern=f"^[a-z0-9.]{{0,{_DOMAIN_CURSOR}}}$",
            description="The `next_cursor` from the previous page.",
            examples=[""],
        ),
    ] = ""
    app_id: str | None = Field(default=None, description="Return only this app's domains.")
    state: ClaimState | None = Field(default=None, description="Return only domains in this state.")


class DomainWrite(Model):
    """The settings of an app's custom domain."""

    mapped: bool = Field(
        default=True,
        description=(
            "Whether to serve the domain once ownership is proven. If false, the domain's "
            "verification records are only reserved."
        ),
    )
    source: str | None = Field(
        default=None,
        alias="from",
        examples=["old-shop"],
        description=(
            "The app that currently has the domain, which must belong to the same tenant. The "
            "domain moves immediately and its DNS records stay valid."
        ),
    )


class ExpectedRecord(Model):
    """A DNS record as DNS providers ask for it. Any one of these records proves ownership."""

    proof: DomainProof
    type: str = Field(
        description="The record type, or `file` for a file on the domain's web server.",
        examples=["CNAME"],
    )
    host: str = Field(
        description="The name relative to the zone. `@` is the zone apex.", examples=["shop"]
    )
    name: str = Field(description="The fully qualified name.", examples=["shop.example.com"])
    value: str = Field(examples=["k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4.verify.smart-app.example"])
    text: str = Field(description="An explanation of the record's purpose.")


class DomainCheck(Model):
    """The most recent change in the result of one cluster's checks."""

    at: Time
    proof: DomainProof
    verdict: ProofVerdict
    reason: ProofFault | None
    observed: str = Field(
        description="The unexpected value, name, server or address that the check found."
    )


class Domain(Model):
    """An app's claim to a domain and its verification status."""

    domain: str = Field(examples=["shop.example.com"])
    app_id: str = Field(examples=["shop"])
    state: ClaimState
    served: bool
    mapped: bool
    taken: bool = Field(
        description="Whether another app has since proven ownership and taken over the domain."
    )
    since: Time
    zone: str = Field(
        description="The DNS zone in which to create the records.", examples=["example.com"]
    )
    expected: list[ExpectedRecord]
    target: str = Field(
        description="The hostname that resolves to the gateways' addresses for this domain.",
        examples=["k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4.verify.smart-app.example"],
    )
    checks: dict[str, DomainCheck] = Field(description="The check results, keyed by cluster.")
    reason: ProofFault | None = Field(description="Why verification is failing.")
    hint: str = Field(description="What to do next. Empty if no action is needed.")
    next_check_at: Time | None
    etag: str
    updated_at: Time


class DomainList(Model):
    """A page of domains."""

    domains: list[Domain]
    next_cursor: NextCursor
    age_seconds: float


if TYPE_CHECKING:
    from smartgw.features.domains.service import DomainWatcher

_ATTEMPTS: Final = 6
_MOST_CLAIMS: Final = 1_000
"""Sessions cannot add claims once an app has this many, in any state."""
_EXPLAINED: Final = 5
"""Maximum number of claims that `explain` shows."""
_UNKNOWN = ResponseSpec(404, "The app has no such domain.", models.Error)
_PATH: Final = "/api/v3/apps/{app_id}/domains/{domain}"


class Domains(Endpoints, tag="domains"):
    """The custom domains of apps. With `metering`, sessions may read, claim and check them."""

    def __init__(
        self,
        gateway: Context,
        watcher: "Callable[[], DomainWatcher | None]",
        metering: Metering | None,
    ) -> None:
        self._gateway = gateway
        self._watcher = watcher
        self._audit = gateway.audit
        self._records = Records(
            durable=lambda: gateway.durable,
            audit=gateway.audit,
            kind=DOMAINS,
            name="domain",
            shown=self._json,
        )
        if metering is not None:
            shared = ("read_domain", "put_domain", "check_domain")
            self.bounds = tuple(
                _for_sessions(operation, do, metering)
                if operation.name in shared
                else (operation, do)
                for operation, do in self.bounds
            )

    @endpoint(
        "GET",
        "/api/v3/domains",
        ResponseSpec(200, "A page of domains.", DomainList),
        UNAVAILABLE,
        about=About.TENANTS,
    )
    async def list_domains(self, call: Call, query: DomainListQuery) -> Reply:
        """List custom domains.

        Results are sorted by domain. Hostnames that a service set directly on an app are not
        included.
        """
        await _read_suffixes()

        def wanted(record: Record) -> bool:
            return (
                isinstance(record, DomainClaim)
                and query.app_id in (None, record.app_id)
                and query.state in (None, record.state)
            )

        return await self._records.page(call, "domains", wanted)

    @endpoint(
        "GET",
        _PATH,
        ResponseSpec(200, "The domain.", Domain),
        _UNKNOWN,
        UNAVAILABLE,
        versioned=True,
    )
    async def read_domain(self, call: Call) -> Reply:
        """Get a custom domain.

        Returns the DNS records to create, each cluster's check result and any remaining steps.
        """
        app_id, domain = await self._subject(call)
        return self._records.read(call, domain_key(domain, app_id), domain)

    @endpoint(
        "PUT",
        _PATH,
        ResponseSpec(200, "The domain was already claimed.", Domain),
        ResponseSpec(201, "Claimed.", Domain),
        ResponseSpec(403, "The request requires a service token.", models.Error),
        ResponseSpec(404, "The app is not registered.", models.Error),
        ResponseSpec(
            409, "Another app has the domain, and its proof is still valid.", models.Error
        ),
        UNAVAILABLE,
    )
    async def put_domain(self, call: Call, body: DomainWrite) -> Reply:
        """Claim a domain for an app.

        Every gateway serves the domain within two seconds after ownership is proven. This operation
        is idempotent and returns the same records each time. If another app has the domain, it
        moves once this app proves ownership through DNS.
        """
        app_id, domain = await self._subject(call)
        watcher, durable = self._known()
        key = domain_key(domain, app_id)
        if call.service.role is Role.SESSION:
            known = get_claim(durable.desired, domain, app_id) is not None
            _check_session(body, 0 if known else watcher.of_app(app_id))
        for _ in range(_ATTEMPTS):
            try:
                if get_app(durable.desired, app_id) is None:
                    await durable.look()
                desired = durable.desired
                if get_app(desired, app_id) is None:
                    message = f"app {app_id} is not registered; register it first"
                    raise ApiError(404, "unknown_app", message)
                if body.source is not None and name_holder(desired, domain) != app_id:
                    await self._transfer(call, durable, domain, body.source, app_id)
                    desired = durable.desired
                stored = desired.stored(key)
                before = None if stored is None else stored.record
                assert before is None or isinstance(before, DomainClaim)
                if name_holder(desired, domain) == app_id and (before is None or not before.served):
                    raise _taken(
                        f"{domain} is already one of the app's hostnames and needs no proof"
                    )
                await self._contest(watcher, before, mapped=body.mapped)
                claim = requested_claim(before, domain, app_id, mapped=body.mapped)
                if stored is not None and claim == before:
                    return Reply(self._records.json(desired, stored), 200, etag_of(stored))
                after = await durable.write(claim, 0 if stored is None else stored.revision)
            except Conflict:
                await self._look(durable)
                continue
            except NameTaken:
                raise _taken(f"another app has {domain}") from None
            except StateUnavailable as error:
                raise not_stored(error) from None
            watcher.hurry(key)
            old = None if stored is None else self._records.json(desired, stored)
            new = self._records.json(durable.desired, after)
            subject = {"app_id": app_id, "domain": domain}
            await self._audit.note(call.service, call.request_id, "domain.put", subject, old, new)
            return Reply(new, 201 if stored is None else 200, etag_of(after))
        raise clash()

    async def _transfer(
        self, call: Call, durable: DurableState, domain: str, source: str, app_id: str
    ) -> None:
        """Move a domain to another app. It keeps its token, so its DNS records stay valid.

        The new claim is stored before the old one is deleted. If this fails in between, the next
        check still finds the proof.
        """
        desired = durable.desired
        claim, gone = moved_claims(desired, domain, source, app_id, {})
        stored = desired.stored(domain_key(domain, source))
        own = desired.stored(domain_key(domain, app_id))
        assert stored is not None, "a served domain must have a stored claim"
        pending = replace(claim, state=ClaimState.PENDING)
        claimed = await durable.write(pending, 0 if own is None else own.revision)
        await durable.write(gone, stored.revision)
        await durable.write(claim, claimed.revision)
        subject = {"app_id": app_id, "domain": domain}
        await self._audit.note(
            call.service, call.request_id, "domain.move", subject, {"app_id": source}, subject
        )

    async def _contest(
        self, watcher: "DomainWatcher", claim: DomainClaim | None, *, mapped: bool
    ) -> None:
        """Raise ApiError if another app still holds the domain that this claim has proven."""
        if not mapped or claim is None or claim.state is not ClaimState.PROVEN:
            return
        if await watcher.held(claim, claim.proof or DomainProof.FILE):
            raise _taken(
                f"another app has {claim.domain}, and its record is still in DNS; remove the "
                "smartgw records that do not belong to this app, then try again"
            )

    @endpoint(
        "POST",
        f"{_PATH}/check",
        ResponseSpec(200, "The domain with the result of the check.", Domain),
        _UNKNOWN,
        ResponseSpec(429, "The domain was checked less than 10 seconds ago.", models.Error),
        UNAVAILABLE,
    )
    async def check_domain(self, call: Call) -> Reply:
        """Check a domain now.

        Use this after changing DNS records. Each domain can be checked once every 10 seconds.
        """
        app_id, domain = await self._subject(call)
        watcher, durable = self._known()
        key = domain_key(domain, app_id)
        if get_claim(durable.desired, domain, app_id) is None:
            await self._look(durable)
        claim = get_claim(durable.desired, domain, app_id)
        if claim is None:
            raise ApiError(404, "unknown_domain", f"{app_id} has no domain {domain}")
        wait = watcher.wait(key)
        if wait > 0:
            raise ApiError(
                429,
                "checked_too_recently",
                f"{domain} was checked a moment ago; try again in {ceil(wait)} s",
                fields={"Retry-After": str(ceil(wait))},
            )
        try:
            await watcher.check(key)
        except StateUnavailable as error:
            raise not_stored(error) from None
        return self._records.read(call, key, domain)

    @endpoint("DELETE", _PATH, ResponseSpec(204, "The domain was released."), _UNKNOWN, UNAVAILABLE)
    async def delete_domain(self, call: Call) -> Reply:
        """Release a domain.

        The domain is no longer served. If it is claimed again within 30 days, the same DNS records
        apply.
        """
        app_id, domain = await self._subject(call)
        _, durable = self._known()
        key = domain_key(domain, app_id)
        for _ in range(_ATTEMPTS):
            await self._look(durable)
            stored = durable.desired.stored(key)
            if stored is None or not isinstance(stored.record, DomainClaim):
                raise ApiError(404, "unknown_domain", f"{app_id} has no domain {domain}")
            claim = stored.record
            gone = released_claim(claim)
            if gone == claim:
                return Reply(None, 204)
            old = self._records.json(durable.desired, stored)
            try:
                await durable.write(gone, stored.revision)
            except Conflict:
                continue
            except StateUnavailable as error:
                raise not_stored(error) from None
            subject = {"app_id": app_id, "domain": domain}
            await self._audit.note(
                call.service, call.request_id, "domain.delete", subject, old, None
            )
            return Reply(None, 204)
        raise clash()

    async def app_deleted(self, app_id: str) -> None:
        """Release a deleted app's claims, so that a new app with the same ID does not
        inherit them.
        """
        watcher = self._watcher()
        if watcher is not None:
            try:
                await watcher.release(app_id)
            except StateUnavailable as error:
                raise not_stored(error) from None

    def explain(self, hostname: str) -> list[dict[str, str]]:
        """Describe the claims for an unknown hostname and why each one is not served."""
        watcher, durable = self._watcher(), self._gateway.durable
        if watcher is None or durable is None:
            return []
        found: list[dict[str, str]] = []
        for domain in (hostname, f"{WILDCARD}{hostname.partition('.')[2]}"):
            for key in watcher.claims(domain)[:_EXPLAINED]:
                stored = durable.desired.stored(key)
                if stored is not None:
                    claim = self._records.json(durable.desired, stored)
                    result = f"{domain} is claimed by {claim['app_id']}, {claim['state']}"
                    result += f": {claim['hint']}" if claim["hint"] else ""
                    found.append({"step": "domain", "result": result})
        return found

    # ---- steps ----

    def _known(self) -> "tuple[DomainWatcher, DurableState]":
        watcher, durable = self._watcher(), self._gateway.durable
        if watcher is None or durable is None:
            raise no_state()
        if durable.age is None:
            raise unavailable(
                "the shared state is not loaded yet because NATS has not been reachable"
            )
        return watcher, durable

    async def _look(self, durable: DurableState) -> None:
        try:
            await durable.look()
        except StateUnavailable as error:
            raise not_stored(error) from None

    async def _subject(self, call: Call) -> tuple[str, str]:
        """Return the normalized app id and domain of a path."""
        try:
            app_id = check_app_id(call.path["app_id"])
        except ValueError as error:
            raise ApiError(400, "bad_parameter", str(error), parameter="app_id") from None
        await _read_suffixes()
        try:
            domain = canonical_domain(
                call.path["domain"], reserved(self._gateway.settings), is_public_suffix
            )
        except NameRefused as refused:
            more = {"cause": refused.fault.value}
            raise ApiError(400, "bad_domain", str(refused), parameter="domain", more=more) from None
        return app_id, domain

    def _json(self, desired: Desired, claim: DomainClaim) -> dict[str, Any]:
        watcher = self._watcher()
        zone = claim.zone or registered(proven_at(claim.domain))
        base = self._gateway.settings.base_domains[0]
        records = hints.expected(claim.domain, claim.app_id, claim.token, base, zone)
        missing = [
            look for _, look in claim.looks if look.finding.verdict is not ProofVerdict.PROVEN
        ]
        proof, finding = (
            (missing[0].proof, missing[0].finding) if missing else (DomainProof.TXT, PROVEN)
        )
        if claim.proof is not None and claim.state in lifecycle.OVER:
            # Report a released domain as taken too, if another app now has it.
            taken = name_holder(desired, claim.domain) not in (None, claim.app_id)
            claim = replace(claim, taken=claim.taken or taken)
        due = None if watcher is None else watcher.next_look(domain_key(claim.domain, claim.app_id))
        return {
            "domain": claim.domain,
            "app_id": claim.app_id,
            "state": claim.state.value,
            "served": claim.served,
            "mapped": claim.mapped,
            "taken": claim.taken,
            "since": rfc3339(claim.since),
            "zone": zone,
            "expected": [
                {
                    "proof": record.proof.value,
                    "type": record.type,
                    "host": record.host,
                    "name": record.name,
                    "value": record.value,
                    "text": record.text,
                }
                for record in records
                if claim.token
            ],
            "target": cname_target(claim.token, base) if claim.token else "",
            "checks": {
                cluster: {
                    "at": rfc3339(look.at),
                    "proof": look.proof.value,
                    "verdict": look.finding.verdict.value,
                    "reason": look.finding.reason and look.finding.reason.value,
                    "observed": look.finding.seen,
                }
                for cluster, look in claim.looks
            },
            "reason": finding.reason and finding.reason.value,
            "hint": self._hint(claim, proof, finding, records),
            "next_check_at": None if due is None else rfc3339(due),
        }

    def _hint(
        self,
        claim: DomainClaim,
        proof: DomainProof,
        finding: ProofFinding,
        records: tuple[hints.Expected, ...],
    ) -> str:
        if claim.taken:
            return "another app has since proven the domain; claim it again to get it back"
        if claim.state in lifecycle.OVER:
            return "claim the domain again; its records stay the same for 30 days"
        if finding.reason is not None:
            seen = [name for name, look in claim.looks if look.finding == PROVEN]
            missing = [name for name, look in claim.looks if look.finding != PROVEN]
            told = hints.hint(finding, proof, records)
            # After a DNS fix, one cluster sees the change before the others.
            both = f"verified by {' and '.join(seen)}, but not yet by {' and '.join(missing)}: "
            return both + told if seen else told
        if claim.state is ClaimState.PROVEN and claim.mapped:
            return "ownership is proven, but another app has the domain; claim it again for details"
        if claim.state is ClaimState.PROVEN:
            return "ownership is proven; a service must map the domain before it is served"
        watcher = self._watcher()
        need = 1 if watcher is None else watcher.quorum
        if claim.looks and not claim.served and len(claim.looks) < need:
            return (
                f"verified by {len(claim.looks)} cluster(s), but {need} are required "
                "(domains.quorum)"
            )
        return ""


def requested_claim(
    before: DomainClaim | None, domain: str, app_id: str, *, mapped: bool, held: bool = False
) -> DomainClaim:
    """Return an app's claim after it requests a domain. See `lifecycle.request` for `held`."""
    now = time.time()
    token = base64.b32encode(secrets.token_bytes(TOKEN_BYTES)).decode().lower()
    after = lifecycle.ask(
        None if before is None else before.life, now, token, mapped=mapped, held=held
    )
    if before is None or before.token != after.token or before.state in lifecycle.OVER:
        return DomainClaim(domain, app_id, after.token, after.state, mapped, since=now, asked=now)
    return replace(before, state=after.state, mapped=after.mapped, since=after.since)


def released_claim(claim: DomainClaim, *, app_deleted: bool = False) -> DomainClaim:
    """Return a claim after its app releases it. See `lifecycle.release` for `app_deleted`."""
    after = lifecycle.release(claim.life, time.time(), app_deleted=app_deleted)
    return replace(claim, state=after.state, since=after.since, token=after.token)


def moved_claims(
    desired: Desired, domain: str, source: str, app_id: str, written: Mapping[str, object]
) -> tuple[DomainClaim, DomainClaim]:
    """Return the claims of `app_id` and of `source` after a served domain has moved between them.

    `written` has the other records of the same change, which may include the app `app_id`.

    Raises:
        ApiError: The apps belong to different tenants, or `source` does not serve the domain.
    """
    old = get_app(desired, source)
    new = written.get(app_key(app_id), get_app(desired, app_id))
    if old is None or not isinstance(new, App) or old.tenant is None or old.tenant != new.tenant:
        raise _taken(f"{source} and {app_id} do not belong to the same tenant")
    held = get_claim(desired, domain, source)
    if held is None or not held.served:
        raise _taken(f"cannot move {domain} because {source} does not serve it")
    now = time.time()
    claim = replace(held, app_id=app_id, mapped=True, since=now, asked=now)
    return claim, released_claim(held, app_deleted=True)


async def _read_suffixes() -> None:
    """Load the public suffix list in a thread, because it would block the event loop."""
    await asyncio.to_thread(is_public_suffix, "com")


def _for_sessions(operation: Operation, do: Do, metering: Metering) -> Bound:
    """Allow sessions to call an operation, charging each call as one DNS query."""

    async def charged(call: Call) -> Reply | web.StreamResponse:
        if call.service.role is Role.SESSION:
            await metering.charge(call.request, call.service, 1)
        return await do(call)

    return replace(operation, access=Access.SIGNED_IN), charged


def _check_session(wanted: DomainWrite, claims: int) -> None:
    """Raise ApiError if a session makes a service-only request or the app has too many claims."""
    if wanted.mapped or wanted.source is not None:
        message = 'only a service can map a domain; send {"mapped": false}'
        raise ApiError(403, "not_allowed", message)
    if claims >= _MOST_CLAIMS:
        message = f"the app already has {claims} domains; only a service can claim more"
        raise ApiError(403, "not_allowed", message)


def _taken(message: str) -> ApiError:
    return ApiError(409, "name_taken", message)
