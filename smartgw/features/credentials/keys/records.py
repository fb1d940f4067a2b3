"""The records of API keys in the shared state."""

from dataclasses import replace
from typing import Annotated, Any, Final

from pydantic import Field

from smartgw.base.codec import OPTIONAL, Codec, UnixSeconds, as_tuple, sorted_pairs, stored_as
from smartgw.control.api.models import AppPatterns, Id, Model, OptionalExpiry, Writable, checked_by
from smartgw.features.apps.access_config import BudgetSpec, PeriodUnits, Units, write_budget
from smartgw.features.apps.records import Labels
from smartgw.features.credentials.keys.effects import key_effects
from smartgw.proxy.auth.api_keys import ID_ALPHABET, MAX_SCOPE_LENGTH, ApiKey, parse_scope
from smartgw.routing.access_config import UnitBudgets
from smartgw.state.config_state import LinkedKind
from smartgw.state.credentials import Digest, StoredCreator
from smartgw.state.kinds import Credential
from smartgw.state.lookups import BY_APP, Lookup

REVOKED: Final = Lookup()
"""The revoked API keys, all under the name ""."""
WITH_WILDCARD: Final = Lookup()
"""The API keys that have a pattern among their apps, all under the name ""."""
KEYS: Final = "keys"
"""The prefix of API key records in the shared state."""
MAX_APPS: Final = 100
MAX_SCOPES: Final = 100
MAX_GROUPS: Final = 100
_ID_LENGTH: Final = 12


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
        lookups={
            BY_APP: lambda key: key.apps,
            REVOKED: lambda key: () if key.revoked is None else ("",),
            WITH_WILDCARD: lambda key: ("",) if any("*" in app for app in key.apps) else (),
        },
        listed=lambda key: key.revoked is None,
    ),
)
