"""Says which of the gateway's errors a changed record can cause (contract 17.8)."""

from dataclasses import replace
from typing import Final

from smartgw.base.errors import Reason
from smartgw.features.apps.queries import get_app, get_rules
from smartgw.features.apps.records import PLATFORM, App, app_of_key, ruled_app
from smartgw.features.apps.regressions import ROUTING_ERRORS, AppChange
from smartgw.routing.access_policy import AppTerms
from smartgw.routing.model_catalogue import Catalogue
from smartgw.state.desired import Desired

_TIMEOUTS: Final = frozenset((Reason.UPSTREAM_TIMEOUT, Reason.UPSTREAM_SILENT))
_BY_TERMS: Final = frozenset(
    (
        Reason.UNAUTHORIZED,
        Reason.NOT_ALLOWED,
        Reason.ISSUER_UNAVAILABLE,
        Reason.UNKNOWN_HOST,
        Reason.UNKNOWN_OPERATION,
        Reason.MODEL_NOT_FOUND,
        Reason.BAD_CALL,
        Reason.COMPRESSED_CALL,
        Reason.BODY_TOO_LARGE,
        Reason.OVER_BUDGET,
        Reason.RATE_LIMITED,
    )
)
_BY_RULES: Final = frozenset(
    (
        *ROUTING_ERRORS,
        *_TIMEOUTS,
        Reason.ADDRESS_REFUSED,
        Reason.PASSWORD_REQUIRED,
        Reason.UNAUTHORIZED,
        Reason.NOT_ALLOWED,
        Reason.BODY_TOO_LARGE,
        Reason.AUTH_UNAVAILABLE,
        Reason.PLUGIN_FAILED,
        Reason.PLUGIN_HEAD_TOO_LARGE,
        Reason.LOOP_DETECTED,
        Reason.NO_UPSTREAM,
        Reason.UNRESOLVED_UPSTREAM,
        Reason.UPSTREAM_REFUSED,
        Reason.CONNECT_TIMEOUT,
    )
)


def app_change(key: str, before: Desired, after: Desired, generation: int) -> AppChange | None:
    """Describe the write of a record, or return None if that write cannot make requests fail."""
    reasons: set[str] = set()
    if (app_id := ruled_app(key)) is not None:
        reasons.update(_BY_RULES)
        if b'"limit"' in (get_rules(after, app_id) or b""):
            reasons.add(Reason.RATE_LIMITED)
        return AppChange(None if app_id == PLATFORM else app_id, generation, frozenset(reasons))
    if (app_id := app_of_key(key)) is None:
        return None
    old = get_app(before, app_id) or App(app_id)
    new = get_app(after, app_id)
    if new is None or not set(old.claims) <= set(new.claims):
        reasons.add(Reason.UNKNOWN_HOST)
    new = new or App(app_id)
    if _may_reject_more(old.terms, new.terms):
        reasons.update(_BY_TERMS)
    if new.limit != old.limit:
        reasons.add(Reason.RATE_LIMITED)
    if new.deadlines != old.deadlines:
        reasons.update(_TIMEOUTS)
    if not reasons:
        return None
    names = old.claims if Reason.UNKNOWN_HOST in reasons else ()
    return AppChange(app_id, generation, frozenset(reasons), names)


def _may_reject_more(old: AppTerms | None, new: AppTerms | None) -> bool:
    """Return whether new access settings can reject a request that the old ones accepted."""
    if old is None or new is None:
        return old != new
    if old.catalogue is not None and new.catalogue is not None:
        if _affects_existing_models(old.catalogue, new.catalogue):
            return True
        new = replace(new, catalogue=old.catalogue)
    if old.llm is not None and new.llm is not None:
        # Prices appear only in usage reports.
        new = replace(new, llm=replace(new.llm, prices=old.llm.prices))
    return old != new


def _affects_existing_models(old: Catalogue, new: Catalogue) -> bool:
    """Return whether a model was removed, or its calls are now validated or charged differently."""
    if old.default is not None and old.default != new.default:
        return True
    return any(
        model not in new.models
        or [one.llm for one in deployments] != [one.llm for one in new.models[model]]
        for model, deployments in old.models.items()
    )
