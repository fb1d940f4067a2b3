"""Chooses the keys that sign the ids of stored responses (contract 13.24)."""

from typing import Final

from smartgw.base.identity import own_identity
from smartgw.base.settings.load import Settings
from smartgw.base.vault import key_files
from smartgw.features.metering.data.response_ids import ResponseKeys
from smartgw_hosts import keyfile

_PURPOSE: Final = b"smartgw-resp-key"


def load_response_keys(settings: Settings, random_key: bytes) -> ResponseKeys:
    """Derive the keys from the encryption keys, which outlast a rotation of the cluster's key.

    A gateway without any key file uses `random_key`, so its ids are valid until it restarts.

    Raises:
        keyfile.KeyFileError: a key file cannot be read.
    """
    identities = [keyfile.load(path) for path in key_files(settings)]
    if not identities and (own := own_identity(settings)) is not None:
        identities = [own]
    return ResponseKeys([one.secret(_PURPOSE) for one in identities] or [random_key])
