"""The lifecycle that API keys, API tokens, join tokens and enrollments share.

A kind of record takes part by setting `Kind.credential`.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from smartgw.base.codec import Codec
from smartgw.base.creator import Creator
from smartgw.state.config_state import CREDENTIALS, ConfigState
from smartgw.state.kinds import Credential, Record, all_kinds, kind_for
from smartgw.state.lookups import BY_CREATOR, Lookup

StoredCreator = Annotated[Creator, Codec(Creator)]
Digest = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
"""A hex-encoded SHA-256 hash."""


def credential_of(record: Record | None) -> Credential | None:
    """Return the credential in a record, or None if it has none or it is revoked."""
    describe = None if record is None else kind_for(record).credential
    return None if describe is None else describe(record)


def credentials_in(state: ConfigState) -> dict[str, Credential]:
    """Return all credentials that are not revoked, by the key of their record. This is O(n)."""
    return _credentials_at(state, state.index(CREDENTIALS))


def find_credentials(state: ConfigState, lookup: Lookup, name: str) -> dict[str, Credential]:
    """Like `credentials_in`, but only those that a lookup lists under a name."""
    prefixes = ("", *(kind.prefix for kind in all_kinds() if kind.credential is not None))
    keys = (key for prefix in prefixes for key in state.find_keys(prefix, lookup, name))
    return _credentials_at(state, keys)


def _credentials_at(state: ConfigState, keys: Iterable[str]) -> dict[str, Credential]:
    found = ((key, credential_of(state.record(key))) for key in keys)
    return {key: credential for key, credential in found if credential is not None}


@dataclass(frozen=True, slots=True)
class Cascade:
    """The credentials that a revoked caller created, by record key."""

    unused: Mapping[str, Credential]
    used: Mapping[str, Credential]


def plan_cascade(
    state: ConfigState,
    creators: Iterable[str],
    is_revoked: Callable[[Creator], bool],
    was_used: Callable[[str], bool],
) -> Cascade:
    """Find the credentials of revoked creators.

    Args:
        creators: The token IDs and names of all creators for which `is_revoked` can be true.
        was_used: Gets the ID of a credential.
    """
    keys = (key for name in creators for key in state.find_keys("", BY_CREATOR, name))
    unused: dict[str, Credential] = {}
    used: dict[str, Credential] = {}
    for key, credential in _credentials_at(state, keys).items():
        if is_revoked(credential.creator):
            is_used = credential.last_used is not None or was_used(credential.id)
            (used if is_used or not credential.tracks_use else unused)[key] = credential
    return Cascade(unused, used)
