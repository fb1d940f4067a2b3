"""The records of API keys in the shared state."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.base.codec import OPTIONAL, Codec, UnixSeconds, as_tuple, sorted_pairs, stored_as
from smartgw.control.api.models import AppPatterns, Id, Model, OptionalExpiry, Writable, checked_by
from smartgw.features.apps.access_policy import BudgetSpec, PeriodUnits, Units, write_budget
from smartgw.features.apps.exposure import AccessLevel, direct_access
from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import Labels
from smartgw.proxy.auth.api_keys import ID_ALPHABET, MAX_SCOPE_LENGTH, ApiKey, parse_scope
from smartgw.routing.access_policy import BUDGET_SCOPES, OPEN_ACCESS, UnitBudgets
from smartgw.state.config_state import ConfigState, LinkedKind
from smartgw.state.credentials import Digest, StoredCreator
from smartgw.state.effects import Effect, name_some
from smartgw.state.kinds import Credential
from smartgw_hosts.protocol.enrollment import allows

KEYS: Final = "keys"
"""The prefix of API key records in the shared state."""
MAX_APPS: Final = 100
MAX_SCOPES: Final = 100
MAX_GROUPS: Final = 100
_ID_LENGTH: Final = 12


def key_effects(before: ConfigState, after: ConfigState, key: str) -> Iterator[Effect]:
    """Yield the effects of creating or changing an API key."""
    old, new = before.get(key, ApiKey), after.get(key, ApiKey)
    if new is None or new.revoked is not None:
        return
    known = old.apps if old is not None and old.tenant == new.tenant else ()
    for app_id in new.apps:
        if "*" not in app_id and app_id not in known and (text := _mismatch(after, new, app_id)):
            yield Effect(key, "ineffective", text)
    if old is None:
        return
    subject = f"key {new.key_id}"
    if lost := [app_id for app_id in old.apps if not allows(new.apps, app_id)]:
        yield Effect(key, "revoked", f"{subject} loses access to {name_some(lost)}")
    if old.expires is not None and new.expires is None:
        yield Effect(key, "exposed", f"{subject} no longer expires")
    for field, everything in (("apps", "*"), ("scopes", "* /*"), ("models", "*")):
        if everything in getattr(new, field) and everything not in getattr(old, field):
            yield Effect(key, "exposed", f"{subject} is no longer limited to certain {field}")
    for scope in BUDGET_SCOPES:
        units = getattr(old.budget, scope, None)
        if units is not None and getattr(new.budget, scope, None) is None:
            yield Effect(key, "removed", f"{subject} loses its budget {scope}={units}")
    if old.budget_group is not None and new.budget_group is None:
        yield Effect(key, "removed", f"{subject} leaves its budget group {old.budget_group}")


def _mismatch(state: ConfigState, key: ApiKey, app_id: str) -> str:
    """Return why a key does not control access to an app, or "" if it does."""
    app = get_app(state, app_id)
    # Another tenant's app must look like a missing one.
    if app is None or app.effective_tenant != key.tenant:
        return f"the key's tenant {key.tenant} has no app {app_id}; check the ID and the tenant"
    access = app.access or OPEN_ACCESS
    if access.anyone:
        level = direct_access(state, app_id).level
        if level is AccessLevel.PRIVATE or (app.policy and level is AccessLevel.PARTLY_PUBLIC):
            return ""  # Requiring keys would lock out the people whom the app's guards admit.
        return (
            f"anyone can call app {app_id} without a key; to require one, set its callers to keys: "
            f"smartgw apps set {app_id} --callers keys"
        )
    return "" if access.keys else f"app {app_id} does not accept keys; add keys to its callers"


def api_key_record_key(key_id: str) -> str:
    """Return the shared state key for an API key's record."""
    return f"{KEYS}.{key_id}"


def check_key_id(value: object) -> str:
    """Validate and return an API key ID. Raises ValueError."""
    if isinstance(value, str) and len(value) == _ID_LENGTH and not {*value} - {*ID_ALPHABET}:
        return value
    raise ValueError(f"key_id: must be {_ID_LENGTH} characters of 0-9 and a-z")


class KeyBudget(Model):
    """A key's budgets for each app. They override the app's own per-caller budgets."""

    caller: Units | None = Field(default=None, description="Units allowed per 60 seconds.")
    day: PeriodUnits | None = Field(default=None, description="Units allowed per day (UTC).")
    month: PeriodUnits | None = Field(
        default=None, description="Units allowed per calendar month (UTC)."
    )


class _PreviousDigest(Model):
    """The digest of a key's previous secret, and when that secret expires."""

    digest: Digest
    until: UnixSeconds


_Patterns = Annotated[AppPatterns, Field(max_length=MAX_APPS)]
_Scopes = Annotated[
    list[Annotated[str, Field(max_length=MAX_SCOPE_LENGTH), checked_by(parse_scope)]],
    Field(max_length=MAX_SCOPES),
]
_Budget = Annotated[
    UnitBudgets,
    stored_as(
        BudgetSpec,
        load=lambda form: UnitBudgets(**dict(form)),
        dump=lambda budget: BudgetSpec.model_construct(**write_budget(budget)),
    ),
]
_Previous = Annotated[
    tuple[str, float],
    stored_as(
        _PreviousDigest,
        load=lambda previous: (previous.digest, previous.until),
        dump=lambda pair: _PreviousDigest.model_construct(digest=pair[0], until=pair[1]),
    ),
]
KEY_FIELDS: Final = {
    "key_id": Annotated[str, checked_by(check_key_id)],
    "digest": Digest,
    "apps": Annotated[
        tuple[str, ...],
        as_tuple(_Patterns),
        Writable(
            _Patterns,
            min_length=1,
            examples=[["chat", "team-*"]],
            description="The apps that the key can access. `*` matches any characters.",
        ),
    ],
    "scopes": Annotated[
        tuple[str, ...],
        as_tuple(_Scopes),
        Writable(
            _Scopes,
            default=["* /*"],
            min_length=1,
            examples=[["GET,POST /v1/*"]],
            description=(
                "The methods and paths that the key can use. `/x/*` matches everything under `/x/`."
            ),
        ),
    ],
    "models": Annotated[
        tuple[str, ...],
        as_tuple(_Patterns),
        Writable(
            _Patterns,
            default=["*"],
            examples=[["small-*"]],
            description="The models that the key can request.",
        ),
    ],
    "groups": Annotated[
        tuple[Annotated[str, Field(min_length=1)], ...],
        Field(max_length=MAX_GROUPS),
        Writable(
            list[Annotated[str, Field(min_length=1, max_length=256)]],
            default=[],
            max_length=MAX_GROUPS,
            examples=[["staff"]],
            description="The key's groups, which the `require_caller` plugin checks.",
        ),
    ],
    "budget": Annotated[_Budget | None, Writable(KeyBudget | None, examples=[{"caller": 1000}])],
    "budget_group": Annotated[
        Id | None,
        OPTIONAL,
        Writable(
            description="The group whose budgets the key shares, in addition to its own.",
            examples=[None],
        ),
    ],
    "expires": OptionalExpiry,
    "labels": Annotated[
        Any, sorted_pairs(dict[str, str]), Writable(Labels, default={}, examples=[{"team": "blue"}])
    ],
    "tenant": Annotated[
        Id, Writable(description="The key can only access apps of this tenant.", examples=["acme"])
    ],
    "before": _Previous | None,
    "revoked": UnixSeconds | None,
    "creator": Annotated[StoredCreator, OPTIONAL],
}
KEY_CODEC: Final = Codec(ApiKey, types=KEY_FIELDS)


def _credential(key: ApiKey) -> Credential | None:
    if key.revoked is not None:
        return None
    return Credential(
        kind="API key",
        id=key.key_id,
        name=key.key_id,
        creator=key.creator,
        expires=key.expires,
        tenants=(key.tenant,),
        digests=(key.digest,) if key.before is None else (key.digest, key.before[0]),
        revoked=lambda now: replace(key, revoked=now),
    )


KINDS: Final = (
    LinkedKind(
        prefix=KEYS,
        model=ApiKey,
        key=lambda key: api_key_record_key(key.key_id),
        read=KEY_CODEC.load,
        write=KEY_CODEC.dump,
        describe="API key {}".format,
        tenants=lambda key: (key.tenant,),
        frees_quota=lambda key: key is None or key.revoked is not None,
        credential=_credential,
        quota="api_keys",
        effects=key_effects,
    ),
)
