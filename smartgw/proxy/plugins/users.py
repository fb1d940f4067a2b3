"""The `users` setting of `basic_auth` and `sign_in`, and the Basic credentials of a request."""

import base64
import binascii
from typing import Final

from smartgw.base.secrets import split_secret_reference
from smartgw.proxy.plugins.plugin import PluginSettings
from smartgw.proxy.plugins.scrypt import MASK_PREFIX, MAX_BCRYPT_COST, is_hash

_MAX_USERS: Final = 100
_MAX_TEXT: Final = 200


def read_users(settings: PluginSettings) -> dict[bytes, str]:
    """Return the password hash of each user, recording any errors in `settings`."""
    hashes: dict[bytes, str] = {}
    users = settings.form("users")
    for name in users:
        hashed = settings.resolve_secret(raw_value := users.text(name, _MAX_TEXT))
        # During validation, a secret reference is not resolved yet.
        is_secret_reference = (
            hashed is raw_value and split_secret_reference(raw_value)[1] is not None
        )
        if hashed.startswith(MASK_PREFIX):
            users.refuse(
                name,
                "is the placeholder that readers see instead of the hash; read the document again "
                "with a token that has the write permission",
            )
        elif not is_secret_reference and not is_hash(hashed):
            users.refuse(
                name,
                "must be a hash from `smartgw secrets hash-password`, or a bcrypt hash "
                f"(`htpasswd -nB`) with a cost of 4 to {MAX_BCRYPT_COST}",
            )
        if not name:
            users.refuse(name, "a username must not be empty")
        elif ":" in name:
            users.refuse(name, "a username must not contain a colon")
        elif not name.isprintable() or name != name.strip() or len(name) > _MAX_TEXT:
            # The name is passed on in a header.
            users.refuse(
                name, f"must be up to {_MAX_TEXT} printable characters, with no space at either end"
            )
        hashes[name.encode(errors="replace")] = hashed
    if not 0 < len(hashes) <= _MAX_USERS:
        settings.refuse("users", f'must be 1 to {_MAX_USERS} users: {{"anna": "$scrypt$..."}}')
    return hashes


def basic_credentials(lines: list[bytes]) -> tuple[bytes | None, bytes]:
    """Return a request's username and password. The name is None if they are malformed."""
    values = [line[14:].strip(b" \t") for line in lines if line[:14].lower() == b"authorization:"]
    if len(values) != 1 or values[0][:6].lower() != b"basic ":
        return None, b""
    try:
        decoded = base64.b64decode(values[0][6:].strip(), validate=True)
    except binascii.Error:
        return None, b""
    name, colon, password = decoded.partition(b":")
    return name if colon else None, password
