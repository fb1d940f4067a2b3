"""Chooses the keys that sign the ids of stored responses (contract 13.24)."""

import os
import secrets
from functools import cache
from typing import Final

from smartgw.base.identity import own_identity
from smartgw.base.settings.load import Settings
from smartgw.base.vault import key_files
from smartgw.features.metering.data.response_ids import ResponseKeys
from smartgw_hosts import keyfile

_PURPOSE: Final = b"smartgw-resp-key"
_VARIABLE: Final = "_SMARTGW_RESPONSE_KEY"


def load_response_keys(settings: Settings) -> ResponseKeys:
    """Derive the keys from the encryption keys, which outlast a rotation of the cluster's key.

    A gateway without any key file uses a random key, so its ids are valid until it restarts.

    Raises:
        keyfile.KeyFileError: a key file cannot be read.
    """
    identities = [keyfile.load(path) for path in key_files(settings)]
    if not identities and (own := own_identity(settings)) is not None:
        identities = [own]
    return ResponseKeys([one.secret(_PURPOSE) for one in identities] or [_random_key().encode()])


def worker_environment() -> dict[str, str]:
    """Return the environment in which a worker has the same random key as this process."""
    return {**os.environ, _VARIABLE: _random_key()}


@cache
def _random_key() -> str:
    return os.environ.pop(_VARIABLE, "") or secrets.token_urlsafe(32)
