"""Parses the options that say how a host reaches its app.

The same options apply to the sidecar, to tunnels and to the servers of deployments. Rules use the
same parsers for their `urls`.
"""

import base64
import re
from dataclasses import dataclass
from typing import Final

from smartgw_hosts.protocol.addresses import Address, parse_address

_MAX_SOCKET_PATH: Final = 107
"""Linux allows 108 bytes, including the terminating NUL."""
_BASE_PATH: Final = re.compile(r"(?:/(?!\.\.?(?:/|\Z))[A-Za-z0-9._~!$&'()*+,=:@-]+){0,32}")
_HOST_HEADER: Final = re.compile(
    r"(?:\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9_][A-Za-z0-9._-]{0,252})(?::[0-9]{1,5})?"
)
_LOCAL_PORT: Final = re.compile(r"(?:(localhost|127\.0\.0\.1|\[::1\])?:)?([0-9]{1,5})")
_PINNED_KEY: Final = re.compile(r"sha256//([A-Za-z0-9+/]{43}=)")
_CHECK_PATH: Final = re.compile(r"/[!-~]{0,2047}")


@dataclass(frozen=True, slots=True)
class AppAddress(Address):
    """Where an app listens.

    Attributes:
        base_path: prefix for the path of every request, without a trailing slash, or empty.
        socket: path of a Unix socket that replaces the host and port, or empty.
    """

    base_path: str = ""
    socket: str = ""

    def __str__(self) -> str:
        if self.socket:
            return f"unix:{self.socket}" + (f":{self.base_path}" if self.base_path else "")
        return f"{self.scheme}://{self.authority}{self.base_path}"


def expand_port(text: str) -> str:
    """Turn `3000` or `localhost:3000` into a URL. For other machines, TLS must be a choice."""
    match = _LOCAL_PORT.fullmatch(text)
    return f"http://{match[1] or 'localhost'}:{match[2]}" if match else text


def read_app_address(text: str) -> AppAddress:
    """Parse `http[s]://HOST:PORT[/BASE]` or `unix:SOCKET[:/BASE]`. Raises ValueError."""
    if text.startswith("unix:"):
        socket, _, path = text.removeprefix("unix:").partition(":")
        if not socket or not socket.isprintable() or len(socket.encode()) > _MAX_SOCKET_PATH:
            raise ValueError(
                f"must name a socket file of at most {_MAX_SOCKET_PATH} bytes, "
                "such as unix:/run/app.sock"
            )
        return AppAddress("http", "localhost", 80, base_path=_base_path(path), socket=socket)
    scheme, separator, rest = text.partition("://")
    authority, slash, path = rest.partition("/")
    origin = parse_address(scheme + separator + authority)
    return AppAddress(origin.scheme, origin.host, origin.port, base_path=_base_path(slash + path))


def _base_path(text: str) -> str:
    path = text.removesuffix("/")
    if not _BASE_PATH.fullmatch(path):
        raise ValueError(
            "must have a plain base path such as /api/v1, without a query, escapes or dot segments"
        )
    return path


def read_host_header(text: str) -> str:
    """Validate the value of a Host header. Raises ValueError."""
    if not _HOST_HEADER.fullmatch(text):
        raise ValueError("must be a hostname with an optional port, such as localhost:3000")
    return text


def read_pinned_key(text: str) -> bytes:
    """Parse a pin in `curl --pinnedpubkey` format and return its hash. Raises ValueError."""
    found = _PINNED_KEY.fullmatch(text)
    if found is None:
        raise ValueError("must be sha256// and the hash of the public key in base64")
    return base64.b64decode(found[1])


def format_pinned_key(digest: bytes) -> str:
    """Return the text that `read_pinned_key` parses."""
    return "sha256//" + base64.b64encode(digest).decode()


def read_check_path(text: str) -> str:
    """Validate the path and query of a health check. Raises ValueError."""
    if not _CHECK_PATH.fullmatch(text):
        raise ValueError("must be a path, such as /healthz")
    return text
