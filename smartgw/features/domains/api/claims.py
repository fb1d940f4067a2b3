"""Computes the claims that result when a domain is requested, released, restored or moved."""

import base64
import secrets
import time
from collections.abc import Mapping
from dataclasses import replace

from smartgw.control.api.responses import ApiError
from smartgw.features.apps.queries import get_app, serving_app
from smartgw.features.apps.records import App, app_key
from smartgw.features.domains import lifecycle
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.proofs import DomainProof
from smartgw.features.domains.records import TOKEN_BYTES, DomainClaim, get_claim
from smartgw.features.domains.serving import with_mapping
from smartgw.state.config_state import ConfigState
from smartgw.state.effects import Effect
from smartgw.state.kinds import key_of


def is_claimed(claim: DomainClaim) -> bool:
    return claim.state not in lifecycle.ENDED_STATES


def relabeling(before: DomainClaim | None, after: DomainClaim) -> Effect | None:
    """Return the effect of replacing a claim's labels, which may name the domain's customer."""
    if before is None or not is_claimed(before) or before.labels == after.labels:
        return None
    text = f"{before.domain} is already claimed with other labels, which would be replaced"
    return Effect(key_of(before), "removed", text, needs_force=True)


def new_token() -> str:
    """Return a random verification token, which is a valid DNS label."""
    return base64.b32encode(secrets.token_bytes(TOKEN_BYTES)).decode().lower()


def requested_claim(
    before: DomainClaim | None,
    domain: str,
    app_id: str,
    *,
    mapped: bool | None,
    labels: Mapping[str, str] | None = None,
    held: bool = False,
) -> DomainClaim:
    """Return an app's claim after it requests a domain. See `lifecycle.request` for `held`.

    If `labels` is None, the claim keeps its labels. If `mapped` is None, it keeps its pause.
    """
    if labels is None:
        labels = {} if before is None else dict(before.labels)
    pairs = tuple(sorted(labels.items()))
    if before is not None and before.state in lifecycle.ENDED_STATES and before.labels != pairs:
        # Different labels may mean a different customer of the same app, who must not be verified
        # by the DNS records that the previous customer left behind.
        before = None
    now = time.time()
    after = lifecycle.request(
        None if before is None else before.life,
        now,
        new_token(),
        mapped=mapped is not False,
        held=held,
    )
    if before is not None and before.token == after.token and not before.has_ended:
        claim = replace(before, state=after.state, mapped=after.mapped, since=after.since)
        return with_mapping(replace(claim, labels=pairs), mapped)
    claim = DomainClaim(
        domain,
        app_id,
        after.token,
        after.state,
        after.mapped,
        since=now,
        requested_at=now,
        labels=pairs,
    )
    if before is None or before.state is ClaimState.RELEASED:
        return claim
    # Nobody deleted a claim that merely ran out of time, so its pause and redirect still apply.
    claim = replace(claim, paused=before.paused, redirect_to=before.redirect_to)
    return with_mapping(replace(claim, mapped=claim.mapped or before.paused), mapped)


def released_claim(claim: DomainClaim, *, app_deleted: bool = False) -> DomainClaim:
    """Return a claim after its app releases it. See `lifecycle.release` for `app_deleted`."""
    after = lifecycle.release(claim.life, time.time(), app_deleted=app_deleted)
    return replace(claim, state=after.state, since=after.since, token=after.token)


def restored_claim(
    state: ConfigState, claim: DomainClaim, *, age: float, now: float
) -> DomainClaim:
    """Return a claim that was deleted with its app `age` seconds ago, with the same DNS records.

    It must be verified again if it has missed a daily check, or another app now has the domain.
    """
    if age < lifecycle.DAY and serving_app(state, claim.domain) is None:
        return replace(claim, requested_at=now)
    pending = lifecycle.ClaimState.PENDING
    return replace(claim, state=pending, since=now, requested_at=now, proof=None, checks=())


def moved_claims(
    state: ConfigState, domain: str, source: str, app_id: str, written: Mapping[str, object]
) -> tuple[DomainClaim, DomainClaim]:
    """Return the updated claims for moving a served domain from `source` to `app_id`.

    `written` contains the other records in the same change, which may include the target app.

    Raises:
        ApiError: The apps belong to different tenants, or `source` does not serve the domain.
    """
    old = get_app(state, source)
    new = written.get(app_key(app_id), get_app(state, app_id))
    if old is None or not isinstance(new, App) or old.effective_tenant != new.effective_tenant:
        raise name_taken(f"{source} and {app_id} do not belong to the same tenant")
    held = get_claim(state, domain, source)
    if held is None or not held.served:
        raise name_taken(f"cannot move {domain} because {source} does not serve it")
    if held.proof is DomainProof.SHARED:
        raise name_taken(
            f"cannot move {domain} because only the shared CNAME target of {source} verifies it; "
            "create its TXT record and check the domain first"
        )
    now = time.time()
    claim = replace(held, app_id=app_id, mapped=True, since=now, requested_at=now)
    return claim, released_claim(held, app_deleted=True)


def name_taken(message: str) -> ApiError:
    return ApiError(409, "name_taken", message)
