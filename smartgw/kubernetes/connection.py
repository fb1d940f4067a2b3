"""Protects the controller's token and private keys on their way to the API."""

import socket
import ssl
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import urlsplit

from smartgw.base.certificate_keys import peer_public_key
from smartgw.client.errors import CommandError
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.pinned_tls import pinned_client_context
from smartgw_hosts.text import read_text


def require_tls(address: str) -> None:
    """Raise CommandError if requests to an API address would leave this machine unencrypted."""
    with suppress(ValueError):
        url = urlsplit(address if "://" in address else f"http://{address}")
        host = url.hostname or ""
        if url.scheme == "https" or host == "localhost" or ip_address(host).is_loopback:
            return
    raise CommandError(
        f"refusing to send a token and private keys to {address} over plain HTTP; use the API's "
        "https:// URL as --endpoint"
    )


def connect_pinned(address: tuple[str, int], pin_file: Path, timeout: float) -> ssl.SSLSocket:
    """Connect to a gateway's peer port, and verify its cluster key.

    Args:
        pin_file: Contains a join token. It is read every time, because rotation changes its keys.

    Raises:
        CommandError: The file is unusable, or the server is unreachable or has another key.
    """
    try:
        pins = JoinToken.parse(read_text(pin_file)).pins
    except (OSError, ValueError) as error:
        raise CommandError(f"--pin-file: cannot read a join token in {pin_file}: {error}") from None
    name = f"{address[0]} port {address[1]}"
    try:
        tls = pinned_client_context().wrap_socket(socket.create_connection(address, timeout))
    except OSError as error:
        raise CommandError(f"cannot reach a gateway at {name} ({error})") from None
    if peer_public_key(tls) not in pins:
        tls.close()
        raise CommandError(
            f"the server at {name} has none of the cluster keys in {pin_file}, so nothing was "
            "sent; after a key rotation, that file needs a current join token"
        )
    return tls
