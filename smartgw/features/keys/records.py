"""The records of API keys in the shared state (contract 14.5)."""

from collections.abc import Mapping
from typing import Any, Final

from smartgw.features.hosts.tokens import check_digest
from smartgw.proxy.auth.api_keys import ID_ALPHABET, ApiKey
from smartgw.proxy.auth.scopes import read_scope
from smartgw.routing.access_policy import read_budget, write_budget
from smartgw.state.desired import Desired, StateDifference
from smartgw.state.kinds import Kind
from smartgw_hosts.protocol.enrolment import check_patterns
from smartgw_hosts.protocol.ids import check_app_id, check_id
from smartgw_hosts.protocol.strict_json import check_members

KEYS: Final = "keys"
"""The first word of their keys."""
MAX_APPS: Final = 100
MAX_SCOPES: Final = 100
MAX_GROUPS: Final = 100
_ID_LENGTH: Final = 12
_MEMBERS = frozenset(
    (
        "v",
        "key_id",
        "digest",
        "apps",
        "scopes",
        "models",
        "groups",
        "budget",
        "expires",
        "labels",
        "tenant",
        "before",
        "revoked",
    )
)


def key_key(key_id: str) -> str:
    """Return the key of a record."""
    return f"{KEYS}.{key_id}"


def key_members(key: ApiKey) -> dict[str, Any]:
    """Return a key as JSON."""
    before = None
    if key.before is not None:
        before = {"digest": key.before[0], "until": key.before[1]}
    return {
        "key_id": key.key_id,
        "digest": key.digest,
        "apps": key.apps,
        "scopes": key.scopes,
        "models": key.models,
        "groups": key.groups,
        "budget": None if key.budget is None else write_budget(key.budget),
        "expires": key.expires,
        "labels": dict(key.labels),
        "tenant": key.tenant,
        "before": before,
        "revoked": key.revoked,
    }


def key_of_members(members: Mapping[str, Any]) -> ApiKey:
    """Parse the result of `key_members`. Raises ValueError."""
    check_members(members, _MEMBERS)
    scopes = _texts(members, "scopes", MAX_SCOPES)
    for scope in scopes:
        read_scope(scope)
    budget, labels, before = members["budget"], members["labels"], members["before"]
    if not isinstance(labels, dict) or not all(isinstance(one, str) for one in labels.values()):
        raise ValueError("labels: must be an object with texts")
    if before is not None:
        check_members(before, frozenset(("digest", "until")))
        before = check_digest(before["digest"]), _time("before", before["until"])
    return ApiKey(
        key_id=check_key_id(members["key_id"]),
        digest=check_digest(members["digest"]),
        apps=_patterns(members, "apps"),
        scopes=scopes,
        models=_patterns(members, "models"),
        groups=_texts(members, "groups", MAX_GROUPS),
        budget=None if budget is None else read_budget(budget),
        expires=None if members["expires"] is None else _time("expires", members["expires"]),
        labels=tuple(sorted(labels.items())),
        tenant=check_id("tenant", members["tenant"]),
        before=before,
        revoked=None if members["revoked"] is None else _time("revoked", members["revoked"]),
    )


def check_key_id(value: object) -> str:
    """Return the id of a key. Raises ValueError."""
    if isinstance(value, str) and len(value) == _ID_LENGTH and not {*value} - {*ID_ALPHABET}:
        return value
    raise ValueError(f"key_id: must be {_ID_LENGTH} characters of 0-9 and a-z")


def _patterns(members: Mapping[str, Any], name: str) -> tuple[str, ...]:
    return check_patterns(tuple(map(check_app_id, _texts(members, name, MAX_APPS))))


def _texts(members: Mapping[str, Any], name: str, most: int) -> tuple[str, ...]:
    values = members[name]
    if not isinstance(values, list) or len(values) > most:
        raise ValueError(f"{name}: must be a list of at most {most}")
    if not all(isinstance(value, str) and value for value in values):
        raise ValueError(f"{name}: must be a list of texts")
    return tuple(values)


def _time(name: str, value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError(f"{name}: must be Unix seconds, or null")
    return float(value)


def get_api_key(desired: Desired, key_id: str) -> ApiKey | None:
    """Return an API key, or None."""
    return desired.get(key_key(key_id), ApiKey)


def changed_key_ids(difference: StateDifference) -> frozenset[str]:
    """Return the IDs of the API keys that have changed."""
    return frozenset(key.partition(".")[2] for key in difference.of(KEYS))


KINDS: Final = (
    Kind(
        prefix=KEYS,
        model=ApiKey,
        key=lambda key: key_key(key.key_id),
        read=key_of_members,
        write=key_members,
        describe="API key {}".format,
        tenants=lambda key: (key.tenant,),
        frees_quota=lambda key: key is None or key.revoked is not None,
    ),
)
