"""Limits TLS key exchange to cheap groups, for servers and clients.

The client chooses the group, and OpenSSL accepts groups that cost the server up to 300 times as
much as X25519.
"""

import contextlib
import ssl
from typing import Final


def _available_groups() -> str:
    """Return the cheap groups that this OpenSSL has, in the syntax of `set_groups`.

    OpenSSL 3.5 added both the hybrid post-quantum group and the `*` that makes a client send a key
    share. With two shares, a server that lacks the hybrid group needs no extra round trip. Nor does
    any client, because without a `/` in the list, a server prefers a group that has a key share.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for groups in ("*X25519MLKEM768:*X25519:P-256", "X25519:P-256"):
        with contextlib.suppress(ssl.SSLError):
            context.set_groups(groups)
            return groups
    return "P-256"  # FIPS mode has no X25519


CHEAP_GROUPS: Final = _available_groups()
