"""The API operations for custom domains: claim, check, assign and release."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import asdict, replace
from math import ceil
from typing import Any, Final

from smartgw.base.hostnames import WILDCARD
from smartgw.base.pasted import in_unicode
from smartgw.base.permissions import Permission
from smartgw.control.api.models import page_of, rfc3339
from smartgw.control.api.operations import (
    ApiRequest,
    BoundOperation,
    Endpoints,
    OperationScope,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import Records, loaded_store, no_state, tenants_listed
from smartgw.control.api.responses import ApiError, require_app
from smartgw.control.context import Context
from smartgw.control.live_status import LiveState, Reader, Status
from smartgw.features.apps.domain_keys import DOMAINS, domain_key
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import app_of_claim, effective_rules, get_app, name_holder
from smartgw.features.apps.records import App
from smartgw.features.domains import hints, lifecycle
from smartgw.features.domains.addresses import LOOKUP_TIMEOUT, GatewayAddresses
from smartgw.features.domains.api.claims import (
    is_claimed,
    moved_claims,
    name_taken,
    relabeling,
    released_claim,
    requested_claim,
)
from smartgw.features.domains.api.models import (
    Domain,
    DomainListQuery,
    DomainQuery,
    DomainWrite,
    DomainWriteQuery,
)
from smartgw.features.domains.api.sessions import check_session, for_sessions
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.moves import movable_from
from smartgw.features.domains.names import NameRefused, canonical_domain, proof_domain
from smartgw.features.domains.proofs import DomainProof, cname_target, delegation_target
from smartgw.features.domains.records import DomainClaim, get_claim
from smartgw.features.domains.serving import redirect_target, with_mapping, with_redirect_status
from smartgw.features.domains.settings import DomainsConfig
from smartgw.features.domains.shared_target import shared_token
from smartgw.features.domains.waiters import Waiters
from smartgw.proxy.auth.jwt import Role
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import Conflict, StateStore
from smartgw.state.kinds import Record, key_of
from smartgw.state.lookups import BY_APP, BY_TENANT, Keys
from smartgw.state.service import reserved_names
from smartgw_dns.public_suffixes import is_public_suffix, registered_domain
from smartgw_hosts.shell import shell
lazy from smartgw.features.domains.service import DomainWatcher

_MAX_EXPLAINED_CLAIMS: Final = 5
"""Maximum number of claims that `explain` shows."""
_CHECK_SHARE_OF_TIMEOUT: Final = 0.75
_PATH: Final = "/api/v3/apps/{app_id}/domains/{domain}"


class Domains(Endpoints, tag="domains"):
    """The custom domains of apps. The settings may let sessions read, claim and check them.

    `find_zone` looks up a domain's DNS zone, and returns "" if it cannot tell.
    """

    def __init__(
        self,
        gateway: Context,
        watcher: Callable[[], DomainWatcher | None],
        addresses: GatewayAddresses,
        find_zone: Callable[[str], Awaitable[str]],
    ) -> None:
        self._find_zone = find_zone
        self._addresses = addresses
        self._waiters = Waiters()
        self._gateway = gateway
        self._watcher = watcher
        self._audit = gateway.audit
        self._records = Records(
            gateway,
            kind=DOMAINS,
            name="domain",
            shown=self._json,
            observed=self._observed,
            exists=is_claimed,
        )

    def routes(self) -> tuple[BoundOperation, ...]:
        session_operations = ("read_domain", "put_domain", "check_domain")
        return tuple(
            for_sessions(operation, handler, self._gateway.api.metering, self._allows_sessions)
            if operation.name in session_operations
            else (operation, handler)
            for operation, handler in super().routes()
        )

    def _allows_sessions(self) -> bool:
        return self._gateway.settings.section(DomainsConfig).allow_sessions

    @endpoint(
        "GET",
        "/api/v3/domains",
        page_of(Domain, "domains"),
        scope=OperationScope.TENANTS,
        for_domains=True,
    )
    async def list_domains(self, call: ApiRequest, query: DomainListQuery) -> Reply:
        """List custom domains.

        Results are sorted by domain. Hostnames that a service set directly on an app are not
        included.
        """
        await _load_public_suffixes()

        def has_status(claim: DomainClaim) -> bool:
            # A removed domain is not served, but whoever looks for outages does not mean it.
            is_hidden = claim.state == ClaimState.RELEASED and query.state is None
            return not is_hidden and self._status(claim).state is query.status

        def texts_of(claim: DomainClaim) -> tuple[str, ...]:
            app = get_app(state, claim.app_id)
            tenant = app.tenant if app else None
            return claim.domain, claim.app_id, tenant or "", *map("=".join, claim.labels)

        def matches(record: Record) -> bool:
            return (
                isinstance(record, DomainClaim)
                and call.service.permissions.covers_app(record.app_id)
                and {query.app, query.app_id} <= {None, record.app_id}
                and query.state in (None, record.state)
                and (not query.match or query.search.matches(*texts_of(record)))
                and query.matches_labels(record.labels)
                and (query.status is None or has_status(record))
                and (
                    query.ready_to_switch is None
                    or self._status(record).is_ready_to_switch == query.ready_to_switch
                )
            )

        state = self._gateway.state
        among: Keys | None = None
        if app_id := query.app or query.app_id:
            among = state.find_keys(DOMAINS, BY_APP, app_id)
        elif (tenants := tenants_listed(call)) is not None:
            apps = (app for tenant in tenants for app in state.find(App, BY_TENANT, tenant))
            among = [key for app in apps for key in state.find_keys(DOMAINS, BY_APP, app.app_id)]
        reply = self._records.page(call, "domains", matches, among)
        assert isinstance(reply.body, dict)
        has_apex = any(item["domain"] == item["zone"] for item in reply.body["domains"])
        if has_apex and await self._addresses.refresh():
            reply = self._records.page(call, "domains", matches, among)
            assert isinstance(reply.body, dict)
        return reply

    @endpoint(
        "GET",
        _PATH,
        Domain,
        ResponseSpec(429, "Too many requests are waiting."),
        versioned=True,
        for_domains=True,
    )
    async def read_domain(self, call: ApiRequest, query: DomainQuery) -> Reply:
        """Get a custom domain.

        Returns whether the domain is live, the next step if it is not, and its DNS records.
        """
        app_id, domain = await self._subject(call)

        def is_settled() -> bool:
            claim = get_claim(loaded_store(self._gateway).state, domain, app_id)
            return (
                claim is None
                or claim.state in lifecycle.ENDED_STATES
                or self._status(claim).live
                or self._gateway.drain.final
            )

        holder = f"{call.service.role} {self._gateway.apps.tenant_of(app_id)}"
        is_platform = call.service.role is not Role.SESSION and call.can_access(None)
        await self._waiters.wait(holder, is_settled, query.wait, is_platform=is_platform)
        return await self._read(call, domain, app_id)

    @endpoint(
        "PUT",
        _PATH,
        ResponseSpec(200, "The domain was already claimed.", Domain),
        ResponseSpec(201, "Claimed.", Domain),
        ResponseSpec(403, "The request requires a service token."),
        ResponseSpec(409, "Another app has the domain, or changing its labels needs `force`."),
        versioned=True,
        for_domains=True,
    )
    async def put_domain(
        self, call: ApiRequest, query: DomainWriteQuery, body: DomainWrite
    ) -> Reply:
        """Claim a domain for an app.

        Every gateway serves the domain within two seconds after ownership is proven. This operation
        is idempotent and returns the same records each time. If another app has the domain, it
        moves once this app proves ownership through DNS. `If-None-Match: *` fails if this app
        already claims the domain, unless that claim was released or has expired.
        """
        app_id, domain = await self._subject(call)
        watcher, store = self._require_state()
        key = domain_key(domain, app_id)
        if body.source is not None:
            require_app(call.service.permissions, body.source)
        if call.service.role is Role.SESSION:
            exists = get_claim(store.state, domain, app_id) is not None
            check_session(body, 0 if exists else watcher.claim_count(app_id))
        await store.sync()
        if get_app(store.state, app_id) is None:
            create = shell(t"smartgw apps create {app_id}")
            message = f"app {app_id} is not registered; run `{create}`"
            raise ApiError(404, "unknown_app", message)
        if body.source is not None and await self._transfer(call, domain, body.source, app_id):
            return await self._read(call, domain, app_id)

        zone = ""

        def make(before: Record | None) -> DomainClaim:
            assert before is None or isinstance(before, DomainClaim)
            # A failed condition takes precedence over the advice to use force.
            self._records.check_conditions(call, store.state.stored(key))
            mapped = body.mapped
            is_mapped = before is not None and before.mapped and not before.has_ended
            if call.service.role is Role.SESSION and is_mapped:
                mapped = None  # any session can name any domain, so it must not pause one
            claim = requested_claim(before, domain, app_id, mapped=mapped, labels=body.labels)
            claim = _with_redirect(claim, body)
            _check_labels(call, before, claim)
            if before is None or before.has_ended:
                claim = replace(claim, delegated=_is_delegated(call, store.state, app_id))
            return replace(claim, zone=claim.zone or zone)

        before = get_claim(store.state, domain, app_id)
        # Fail early, because `_check_contested` may release another app's claim.
        claim = make(before)
        if name_holder(store.state, domain) == app_id and (before is None or not before.served):
            raise name_taken(f"{domain} is already one of the app's hostnames and needs no proof")
        # After a conflict, the write below finds out whether the domain is free.
        with contextlib.suppress(Conflict):
            await self._check_contested(call, watcher, before, mapped=claim.admits_visitors)
        # The records in the response depend on the zone, but a bulk import must not wait for DNS.
        if not claim.zone and claim != before and not watcher.is_busy(app_id):
            zone = await self._look_up_zone(domain)
            claim = replace(claim, zone=zone)
        await self._refresh_addresses(claim)
        subject = {"domain": domain, "app_id": app_id}
        try:
            reply = await self._records.change(call, key, make, subject, "put")
        except ApiError as error:
            if error.reason == "name_taken":  # The general error would identify the other app.
                raise name_taken(f"another app has {domain}") from None
            raise
        if claim != before:
            watcher.check_soon(key)
        return reply

    async def _look_up_zone(self, domain: str) -> str:
        """Return the zone of a new claim, or "" to leave that to its first check."""
        name = proof_domain(domain)
        if name != registered_domain(name):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOKUP_TIMEOUT):
                    return await self._find_zone(domain)
        return ""

    async def _transfer(self, call: ApiRequest, domain: str, source: str, app_id: str) -> bool:
        """Move a domain and its token to another app. Return False if that app already has it.

        Both claims are stored in one atomic change. With separate writes, a background check could
        update the new claim halfway through the move, which would leave the domain unserved.
        """

        def plan(state: ConfigState) -> StateChange:
            if name_holder(state, domain) == app_id:
                return {}
            claim, released = moved_claims(state, domain, source, app_id, {})
            self._records.check_conditions(call, state.stored(key_of(claim)))
            claim = _with_redirect(with_mapping(claim, call.body.mapped), call.body)
            if call.body.labels is not None:
                claim = replace(claim, labels=tuple(sorted(call.body.labels.items())))
            if _is_delegated(call, state, app_id):
                claim = replace(claim, delegated=True)
            for claimant in (source, app_id):
                _check_labels(call, get_claim(state, domain, claimant), claim)
            return {key_of(released): released, key_of(claim): claim}

        if not (await loaded_store(self._gateway).commit(plan, call.intent)).change:
            return False
        subject = {"app_id": app_id, "domain": domain}
        await self._audit.record(call, "domain.move", subject, {"app_id": source}, subject)
        return True

    async def _check_contested(
        self, call: ApiRequest, watcher: DomainWatcher, claim: DomainClaim | None, *, mapped: bool
    ) -> None:
        """Raise ApiError if ownership is proven but another app still holds the domain."""
        if not mapped or claim is None or claim.state is not ClaimState.PROVEN:
            return
        if await watcher.is_held_by_other(claim, claim.proof or DomainProof.FILE, call.intent):
            raise name_taken(
                f"another app has {claim.domain}, and its record is still in DNS; remove the "
                "verification records that do not belong to this app, then try again"
            )

    @endpoint(
        "POST",
        f"{_PATH}/check",
        Domain,
        ResponseSpec(202, "The check takes long, and continues in the background.", Domain),
        ResponseSpec(429, "The domain was checked less than 10 seconds ago."),
        for_domains=True,
    )
    async def check_domain(self, call: ApiRequest) -> Reply:
        """Check a domain now.

        Use this after changing DNS records. It verifies ownership, probes the domain, and retries a
        failing certificate as early as the CA's limits allow. Each domain can be checked once every
        10 seconds.
        """
        app_id, domain = await self._subject(call)
        watcher, store = self._require_state()
        key = domain_key(domain, app_id)
        if get_claim(store.state, domain, app_id) is None:
            await store.sync()
        claim = get_claim(store.state, domain, app_id)
        if claim is None:
            raise ApiError(404, "unknown_domain", f"{app_id} has no domain {domain}")
        wait = watcher.cooldown(key)
        if wait > 0:
            raise ApiError(
                429,
                "checked_too_recently",
                f"{domain} was checked a moment ago; try again in {ceil(wait)} s",
                headers={"Retry-After": str(ceil(wait))},
            )
        # The proxy in front of the API would give up with an error about an app.
        limit = self._gateway.settings.timeouts.response_headers * _CHECK_SHARE_OF_TIMEOUT
        try:
            async with asyncio.timeout(limit):
                await watcher.check(key, call.intent)
                # Anyone can claim a domain, so only its holder may affect its certificate.
                if name_holder(store.state, domain) == app_id:
                    await self._gateway.extensions.statuses.recheck(domain)
        except TimeoutError:
            return replace(await self._read(call, domain, app_id), status=202)
        return await self._read(call, domain, app_id)

    @endpoint(
        "DELETE",
        _PATH,
        ResponseSpec(204, "The domain was released."),
        versioned=True,
        previews=True,
        for_domains=True,
    )
    async def delete_domain(self, call: ApiRequest) -> Reply:
        """Release a domain.

        The domain is no longer served. If it is claimed again within 30 days with unchanged labels,
        the same DNS records apply.
        """
        app_id, domain = await self._subject(call)

        def release(claim: Record | None) -> DomainClaim:
            if not isinstance(claim, DomainClaim):
                raise ApiError(404, "unknown_domain", f"{app_id} has no domain {domain}")
            return released_claim(claim)

        subject = {"domain": domain, "app_id": app_id}
        await self._records.change(call, domain_key(domain, app_id), release, subject, "delete")
        return Reply(None, 204)

    def explain(self, hostname: str, is_selected: Callable[[str], bool]) -> list[dict[str, str]]:
        """Describe the selected apps' claims on an unknown hostname, and why none is served."""
        watcher, store = self._watcher(), self._gateway.store
        if watcher is None or store is None:
            return []
        steps: list[dict[str, str]] = []
        for domain in (hostname, f"{WILDCARD}{hostname.partition('.')[2]}"):
            keys = [key for key in watcher.claims(domain) if is_selected(app_of_claim(key))]
            for key in keys[:_MAX_EXPLAINED_CLAIMS]:
                if (claim := store.state.get(key, DomainClaim)) is not None:
                    status = self._status(claim)
                    advice = " ".join(filter(None, (status.message, status.next_step)))
                    result = f"{domain} is claimed by {claim.app_id}, {claim.state}: {advice}"
                    steps.append({"step": "domain", "result": result})
        return steps

    # ---- steps ----

    def _require_state(self) -> tuple[DomainWatcher, StateStore]:
        if (watcher := self._watcher()) is None:
            raise no_state()
        return watcher, loaded_store(self._gateway)

    async def _subject(self, call: ApiRequest) -> tuple[str, str]:
        """Return the normalized app id and domain of a path."""
        await _load_public_suffixes()
        try:
            domain = canonical_domain(
                call.path["domain"], reserved_names(self._gateway.settings), is_public_suffix
            )
        except NameRefused as rejection:
            details = {"cause": rejection.reason.value}
            raise ApiError(
                400, "bad_domain", str(rejection), parameter="domain", extra_fields=details
            ) from None
        return call.path["app_id"], domain

    async def _read(self, call: ApiRequest, domain: str, app_id: str) -> Reply:
        await self._refresh_addresses(get_claim(loaded_store(self._gateway).state, domain, app_id))
        return self._records.read(call, domain_key(domain, app_id), domain, cacheable=False)

    def _observed(self, call: ApiRequest, claim: DomainClaim) -> dict[str, Any]:
        state, permissions = loaded_store(self._gateway).state, call.service.permissions
        is_visitor = call.service.role is Role.SESSION
        reader = Reader.of(permissions, is_visitor=is_visitor)
        status = self._status(claim)
        # Only a caller who may move the domain learns which app serves it.
        source = None if is_visitor else movable_from(state, claim)
        return {
            # Platforms pass `next_step` on to their customers, whichever token they read it with.
            "status": status.view(reader) | {"next_step": status.next_step},
            "unicode_name": in_unicode(claim.domain) if "xn--" in claim.domain else None,
            "tenant": None if is_visitor else self._gateway.apps.tenant(claim.app_id),
            "advice": status.step_for(reader),
            "ready_to_switch": status.is_ready_to_switch,
            "redirect_active": redirect_target(state, claim) is not None,
            "movable_from": source if permissions.covers_app(source) else None,
        }

    async def _refresh_addresses(self, claim: DomainClaim | None) -> None:
        if claim is not None and claim.domain == _zone_of(claim):
            await self._addresses.refresh()

    def _status(self, claim: DomainClaim) -> Status:
        statuses = self._gateway.extensions.statuses
        status = statuses.hostname(claim.domain, claim.app_id)
        if status is not None and claim.redirect_to:
            target = redirect_target(self._gateway.state, claim)
            at_target = statuses.hostname(target, claim.app_id) if target else None
            return with_redirect_status(status, target or claim.redirect_to, at_target)
        # A claim can be deleted while a page of the list is being collected.
        return status or Status(
            state=LiveState.DOWN,
            reason="removed",
            message="The domain was removed.",
            next_step="Add the domain again.",
            since=claim.since,
        )

    def _json(self, state: ConfigState, claim: DomainClaim) -> dict[str, Any]:
        claim = claim.checked_by_members(self._gateway.is_member)
        watcher = self._watcher()
        zone = _zone_of(claim)
        base = self._gateway.settings.base_domain
        shared = shared_token(state, claim)
        target = cname_target(shared or claim.token, base)
        answers_challenge = self._gateway.extensions.answers_dns_challenge
        can_delegate = bool(claim.token) and answers_challenge(delegation_target(claim.token, base))
        ownership = hints.expected_records(
            claim.domain, claim.app_id, claim.token, base, zone, shared, can_delegate=can_delegate
        )
        records = hints.with_routing(
            ownership,
            domain=claim.domain,
            zone=zone,
            target=target,
            addresses=self._addresses.known,
            proof=claim.proof,
        )
        due = (
            None
            if watcher is None
            else watcher.next_check_at(domain_key(claim.domain, claim.app_id))
        )
        return {
            "domain": claim.domain,
            "app_id": claim.app_id,
            "labels": dict(claim.labels),
            "state": claim.state.value,
            "mapped": claim.admits_visitors,
            "redirect_to": claim.redirect_to or None,
            "zone": zone,
            "records": [
                asdict(record) | {"verified": claim.is_proven_by(record.proof, record.value)}
                for record in records
                if claim.token
            ],
            "target": target if claim.token else "",
            "checks": {
                cluster: {
                    "at": rfc3339(result.at),
                    "proof": result.proof.value,
                    "verdict": result.finding.verdict.value,
                    "reason": result.finding.reason and result.finding.reason.value,
                    "observed": result.finding.seen,
                }
                for cluster, result in claim.checks
            },
            "next_check_at": None if due is None else rfc3339(due),
        }


def _zone_of(claim: DomainClaim) -> str:
    return claim.zone or registered_domain(proof_domain(claim.domain))


def _with_redirect(claim: DomainClaim, body: DomainWrite) -> DomainClaim:
    is_given = "redirect_to" in body.model_fields_set
    return replace(claim, redirect_to=body.redirect_to or "") if is_given else claim


def _is_delegated(call: ApiRequest, state: ConfigState, app_id: str) -> bool:
    """Return whether a new domain would let its owner act as the users of an app it cannot change.

    Other apps' domains stay unmarked, so that older gateways can still read them.
    """
    caller = call.service
    if caller.role is not Role.SESSION and Permission.WRITE in caller.permissions.granted:
        return False
    plugins = readable_rules(effective_rules(state, app_id)).all_plugins()
    return any(plugin.signs_in and not plugin.needs_provider for plugin in plugins)


def _check_labels(call: ApiRequest, before: DomainClaim | None, after: DomainClaim) -> None:
    """Raise ApiError if a claim's labels change without confirmation."""
    if (effect := relabeling(before, after)) and not call.query.force and not call.conditions.match:
        message = f"{effect.message}; to confirm, send its ETag in If-Match, or set force"
        raise ApiError(409, "needs_force", message, extra_fields={"warnings": [effect.as_json()]})


async def _load_public_suffixes() -> None:
    """Load the public suffix list in a thread, because it would block the event loop."""
    await asyncio.to_thread(is_public_suffix, "com")
