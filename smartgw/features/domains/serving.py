"""Pauses and redirects: what happens to the visitors of a domain that an app holds."""

from collections.abc import Iterator
from dataclasses import replace

from smartgw.control.live_status import LiveState, Status
from smartgw.features.apps.queries import name_holder
from smartgw.features.domains.records import DomainClaim, get_claim
from smartgw.routing.snapshot import MAX_REDIRECTS
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.effects import Effect
from smartgw.state.interface import ChangeRefused
from smartgw.state.kinds import key_of


def with_mapping(claim: DomainClaim, mapped: bool | None) -> DomainClaim:
    """Pause or resume a claim, or leave it as it is if `mapped` is None.

    A claim that has never been mapped is only reserved, and needs no pause.
    """
    return claim if mapped is None else replace(claim, paused=claim.mapped and not mapped)


def going_offline(claim: DomainClaim | None, mapped: bool | None) -> Effect | None:
    """Return the effect of a file that pauses a live domain, and may only mean to reserve it."""
    if mapped is not False or claim is None or not claim.served or claim.paused:
        return None
    text = (
        f"{claim.domain} is live, and mapped = false would take it offline until it is resumed; "
        "to serve it, set mapped = true"
    )
    return Effect(key_of(claim), "removed", text, needs_force=True)


def redirect_target(state: ConfigState, claim: DomainClaim) -> str | None:
    """Return where a domain's visitors are sent, as `Snapshot.diversion` decides it, or None."""
    if claim.paused or not claim.served:
        return None
    target, following = None, claim.redirect_to
    for _ in range(MAX_REDIRECTS + 1):
        if not following or name_holder(state, following) != claim.app_id:
            return target
        target = following
        onward = get_claim(state, target, claim.app_id)
        following = onward.redirect_to if onward and onward.served and not onward.paused else ""
    return None


def with_redirect_status(status: Status, target: str, at_target: Status | None) -> Status:
    """Say what a redirect means for visitors. `at_target` is None if it is not followed."""
    if status.live and at_target is not None and at_target.state is LiveState.DOWN:
        step = f"Remove the redirect, or get {target} served again."
        return replace(
            at_target,
            message=f"Visitors are redirected to {target}, where they get an error. "
            f"{at_target.message}",
            next_step=step,
            tenant_step=None,
            operator_step=None,
            is_ready_to_switch=False,
        )
    if status.reason is not None:
        return status
    if at_target is not None:
        return replace(status, message=f"Visitors are redirected to {target}.")
    message = f"{status.message} They are not redirected, because the app does not serve {target}."
    return replace(status, message=message)


def check_redirects(state: ConfigState, change: StateChange) -> None:
    """Reject a new redirect that leaves its app, or never ends.

    Otherwise, a token that only manages domains could send any customer's visitors elsewhere.
    """
    claims = list(_with_new_redirect(state, change))
    if not claims:
        return
    after, _ = state.with_change(change)
    for claim in claims:
        target = get_claim(after, claim.redirect_to, claim.app_id)
        is_claimed = target is not None and not target.has_ended
        if not is_claimed and name_holder(after, claim.redirect_to) != claim.app_id:
            raise ChangeRefused(
                "bad_redirect",
                f"{claim.domain} can redirect only to another domain of app {claim.app_id}; add "
                f"{claim.redirect_to} to the app first",
            )
        if not _ends(after, claim):
            raise ChangeRefused(
                "bad_redirect",
                f"the redirects from {claim.domain} would form a loop or a long chain; remove the "
                f"redirect of {claim.redirect_to} first",
            )


def _with_new_redirect(state: ConfigState, change: StateChange) -> Iterator[DomainClaim]:
    for key, claim in change.items():
        if isinstance(claim, DomainClaim) and claim.redirect_to and not claim.has_ended:
            # A domain takes its redirect along to another app, before its target follows.
            holder = name_holder(state, claim.domain) or claim.app_id
            earlier = (state.get(key, DomainClaim), get_claim(state, claim.domain, holder))
            if not any(old and old.redirect_to == claim.redirect_to for old in earlier):
                yield claim


def _ends(state: ConfigState, claim: DomainClaim) -> bool:
    for _ in range(MAX_REDIRECTS):
        target = get_claim(state, claim.redirect_to, claim.app_id)
        if target is None or target.has_ended or not target.redirect_to:
            return True
        claim = target
    return False
