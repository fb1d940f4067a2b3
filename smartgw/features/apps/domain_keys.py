"""The keys of apps' claims on custom domains. The domains feature owns the records themselves."""

from collections.abc import Iterator
from typing import Final, Protocol, runtime_checkable

from smartgw.features.apps.records import app_of_key
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.lookups import BY_APP

DOMAINS: Final = "domains"


@runtime_checkable
class _Claim(Protocol):
    @property
    def domain(self) -> str: ...

    @property
    def has_ended(self) -> bool: ...


def domain_key(domain: str, app_id: str) -> str:
    """Return a claim's key. Both parts are hex-encoded to be valid in a NATS subject."""
    return f"{DOMAINS}.{domain.encode().hex()}.{app_id.encode().hex()}"


def claim_of_key(key: str) -> tuple[str, str] | None:
    """Return the (domain, app ID) encoded by `domain_key`, or None for any other key."""
    kind, *names = key.split(".")
    if kind != DOMAINS:
        return None
    try:
        domain, app_id = (bytes.fromhex(name).decode() for name in names)
    except ValueError:
        return None
    return domain, app_id


def domains_of(state: ConfigState, app_id: str) -> Iterator[str]:
    """Yield an app's verified and pending custom domains."""
    claims = map(state.record, state.find_keys(DOMAINS, BY_APP, app_id))
    return (claim.domain for claim in claims if isinstance(claim, _Claim) and not claim.has_ended)


def without_claims(state: ConfigState, change: StateChange) -> StateChange:
    """Return deletions for the claims of the apps that a change deletes."""
    deleted = filter(None, (app_of_key(key) for key, record in change.items() if record is None))
    return {key: None for app_id in deleted for key in state.find_keys(DOMAINS, BY_APP, app_id)}
