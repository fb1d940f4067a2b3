"""What the API operations for remote gateways have in common."""

import contextlib
import time
from typing import Any, Final

from smartgw.control.api.models import rfc3339
from smartgw.control.api.operations import (
    ApiRequest,
)
from smartgw.control.api.resources import Records, loaded_store
from smartgw.control.api.responses import ApiError, parameter, rate_limited, unauthorized
from smartgw.control.context import Context
from smartgw.features.credentials.remote.authentication import calling_gateway, presented_token
from smartgw.features.credentials.tokens.records import (
    ApiToken,
    TokenRole,
    token_key,
)
from smartgw.settings.keys import load_gateway_identity
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import ChangeRefused, Conflict, StateUnavailable
from smartgw_hosts.protocol.identity import Identity, PublicKey

GATEWAY_PATH: Final = "/api/v3/gateways/{gateway}"
_MAX_POLLS: Final = 4
"""Maximum concurrent polls per gateway. A gateway has two during a handover."""


def registrations(context: Context) -> Records:
    """Return the records of remote gateways."""
    return Records(context, token_key(TokenRole.GATEWAY), "gateway", gateway_json)


def gateway_json(_: ConfigState, record: ApiToken) -> dict[str, Any]:
    """Return a registration as the API shows it."""
    return {
        "gateway": record.name,
        "tenants": list(record.tenants),
        "cert_sha256": record.cert_sha256,
        "public_key": record.public_key and record.public_key.text,
        "rotating_until": rfc3339(record.previous_expires)
        if time.time() < record.previous_expires
        else None,
    }


def remote_caller(gateway: Context, call: ApiRequest) -> ApiToken:
    """Authenticate a remote gateway against the current state. Raises ApiError."""
    terminators = gateway.settings.auth.trusted_terminators
    registration = calling_gateway(call.request, loaded_store(gateway).state, terminators)
    if registration is None:
        raise unauthorized('Bearer realm="smartgw"')
    return registration


async def pin_key(gateway: Context, call: ApiRequest, key: str) -> None:
    """Store the effects of using a token; see `ApiToken.used`. The next poll retries on failure.

    Args:
        key: The public key that the remote gateway presents, or "".

    Raises:
        ApiError: The caller or the key is invalid.
    """
    caller, store = remote_caller(gateway, call), loaded_store(gateway)
    public_key = parameter(PublicKey.parse, key, "public_key") if key else None
    after = caller.used(presented_token(call.request), public_key)
    if after != caller and (stored := store.state.stored(caller.key)) is not None:
        with contextlib.suppress(ChangeRefused, Conflict, StateUnavailable):
            await store.write(after, stored.revision, intent=call.intent)


def check_poll_count(waiting: int) -> None:
    """Raise ApiError if a remote gateway with this many waiting polls cannot start another."""
    if waiting >= _MAX_POLLS:
        raise rate_limited(
            f"this gateway already has {_MAX_POLLS} polls waiting; register each gateway with "
            "its own ID",
            1,
        )


def signer(gateway: Context) -> Identity:
    """Return the key that signs bundles. Raises ApiError if none is configured."""
    if (identity := load_gateway_identity(gateway.settings)) is None:
        raise ApiError(
            409,
            "no_key",
            "this gateway has no key to sign bundles; run `smartgw debug keypairs create "
            "cluster.seed`, and set identity.seed_file to that file on all gateways in the cluster",
        )
    return identity
