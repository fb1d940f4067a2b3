"""Normalizes the hostnames of requests, and the hostnames and origins that apps register.

Registration converts Unicode names to A-labels (IDNA 2008, RFC 5891), which requests must already
use. Origins are serialized as in RFC 6454 6.2.
"""

import ipaddress
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from smartgw_hosts.cache import MIB, Memo
from smartgw_hosts.protocol.ids import safe_repr
from smartgw_hosts.spelling import a_label

HOSTNAME_BYTES: Final = 253
MACHINE_API_HOSTNAME: Final = "api.smartgw.invalid"
"""The Host of API requests between machines, which stays the same when the domain is replaced."""
ONLY_THE_HOSTNAME: Final = (
    "enter only the hostname, such as shop.example.com, without https://, a port or a path"
)
MAX_LABEL, MAX_HOSTNAME, MAX_ORIGIN = 256, 300, 400
"""Maximum lengths in characters before conversion, because Unicode normalization can take seconds
on long input.
"""
_LABEL = r"(?!-)[a-z0-9-]{1,63}+(?<!-)"
# At least two labels, and the last must not be numeric, because browsers would parse the name as an
# IPv4 address (WHATWG URL 3.5).
_HOSTNAME = re.compile(rf"(?:{_LABEL}\.)+(?![0-9]+\Z|0x[0-9a-f]*\Z){_LABEL}\Z")
_ORIGIN_HOST = re.compile(rf"(?=.{{1,{HOSTNAME_BYTES}}}\Z){_LABEL}(?:\.{_LABEL})*\Z")
_NUMBER = re.compile(r"[0-9]+\Z|0x[0-9a-f]*\Z")
_LABEL_ONLY = re.compile(rf"{_LABEL}\Z")
_ORIGIN = re.compile(r"([A-Za-z][A-Za-z0-9+.-]{0,30})://([^/?#@\\\s]{1,300})/?\Z")
_NAME_BYTES = b"abcdefghijklmnopqrstuvwxyz0123456789-."
_LABEL_BYTES = 63
_PORTS = {"http": 80, "https": 443}
ACME_PATH: Final = b"/.well-known/acme-challenge/"
"""CAs validate a hostname at this path over plain HTTP, possibly before any certificate exists."""


def is_label(text: str) -> bool:
    """Return whether `text` is a valid lowercase label of letters, digits and hyphens."""
    return _LABEL_ONLY.match(text) is not None


def is_hostname(text: str) -> bool:
    """Return whether `text` is already a canonical hostname."""
    if "xn--" in text:
        return _is_canonical(canonical_hostname, text)
    return len(text) <= HOSTNAME_BYTES and _HOSTNAME.match(text) is not None


def are_hostnames(texts: Sequence[str]) -> bool:
    """Return whether all strings are canonical hostnames, checking them in bulk for speed."""
    if len(texts) < 2 or "xn--" in (joined := f".{'.'.join(texts)}."):
        return all(map(is_hostname, texts))
    longest = max(map(len, texts))
    suffixes = {text[text.rfind(".") :] for text in texts}
    return (
        longest <= HOSTNAME_BYTES
        and not joined.encode(errors="replace").translate(None, _NAME_BYTES)
        and ".." not in joined
        and ("-" not in joined or (".-" not in joined and "-." not in joined))
        and (longest <= _LABEL_BYTES or max(map(len, joined.split("."))) <= _LABEL_BYTES)
        and all(end[0] == "." and not _NUMBER.match(end, 1) for end in suffixes)
    )


def canonical_label(text: str) -> str:
    """Return a hostname label as a lowercase A-label.

    Raises:
        ValueError: The label is invalid. The message explains how to fix it.
    """
    _check_length(text, MAX_LABEL)
    if not text.isascii():
        return _a_label(text)
    label = text.lower()
    if not is_label(label):
        raise ValueError(
            f"{safe_repr(text)}: must be 1 to 63 letters, digits and hyphens, and cannot start or "
            "end "
            "with a hyphen"
        )
    if label.startswith("xn--"):
        _VALID_A_LABELS[label]  # raises ValueError
    return label


def canonical_hostname(text: str) -> str:
    """Return a hostname of at least two labels as lowercase A-labels, without a trailing dot.

    Raises:
        ValueError: The hostname is invalid. The message explains how to fix it.
    """
    _check_length(text, MAX_HOSTNAME)
    if "/" in text or ":" in text:
        raise ValueError(f"{safe_repr(text)}: {ONLY_THE_HOSTNAME}")
    name = text.strip().removesuffix(".")
    if name.startswith("*."):
        raise ValueError(
            f"{safe_repr(text)}: wildcards are not allowed; register each hostname separately"
        )
    labels = name.split(".")
    if len(labels) < 2:
        raise ValueError(
            f"{safe_repr(text)}: must have at least two labels, as in shop.example.com"
        )
    hostname = ".".join(map(canonical_label, labels))
    if len(hostname) > HOSTNAME_BYTES:
        raise ValueError(
            f"{safe_repr(text)}: longer than {HOSTNAME_BYTES} bytes when encoded as A-labels"
        )
    if not _HOSTNAME.match(hostname):
        raise ValueError(f"{safe_repr(text)}: ends in a number like an IP address; use a DNS name")
    return hostname


def canonical_origin(text: str) -> str:
    """Return an origin as browsers send it: lowercase scheme and host, without a default port.

    Raises:
        ValueError: The origin is invalid. The message explains how to fix it.
    """
    _check_length(text, MAX_ORIGIN)
    if "*" in text:
        raise ValueError(
            f"{safe_repr(text)}: must be scheme://host without wildcards, because listed origins "
            "may "
            "send credentials. To allow every origin without credentials, set the response header "
            "Access-Control-Allow-Origin to * in the app's rules, or let the app handle CORS "
            "(cors_passthrough)"
        )
    match = _ORIGIN.match(text)
    if match is None:
        raise ValueError(
            f"{safe_repr(text)}: must be scheme://host or scheme://host:port without a path, as in "
            "https://app.example.com"
        )
    scheme, authority = match[1].lower(), match[2]
    host, port = authority, ""
    colon = authority.rfind(":")
    if colon > authority.rfind("]"):
        host, port = authority[:colon], authority[colon + 1 :]
        if not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65_536):
            raise ValueError(f"{safe_repr(text)}: the port must be 1 to 65535")
        port = "" if int(port) == _PORTS.get(scheme) else f":{int(port)}"
    return f"{scheme}://{_canonical_origin_host(host, text)}{port}"


def is_origin(text: str) -> bool:
    """Return whether `text` is already a canonical origin."""
    return _is_canonical(canonical_origin, text)


def _check_length(text: str, max_length: int) -> None:
    if len(text) > max_length:
        raise ValueError(f"{safe_repr(text)}: longer than {max_length} characters")


def _is_canonical(canonical: Callable[[str], str], text: str) -> bool:
    try:
        return canonical(text) == text
    except ValueError:
        return False


def _canonical_origin_host(host: str, text: str) -> str:
    try:
        if host.startswith("[") and host.endswith("]"):
            return f"[{ipaddress.IPv6Address(host[1:-1])}]"
        if _NUMBER.match(host.lower().rpartition(".")[2]):
            return str(ipaddress.IPv4Address(host))
        name = ".".join(map(canonical_label, host.split(".")))
    except ValueError as error:
        raise ValueError(f"{safe_repr(text)}: {error}") from None
    if not _ORIGIN_HOST.match(name):
        raise ValueError(f"{safe_repr(text)}: the host is longer than {HOSTNAME_BYTES} bytes")
    return name


def _a_label(text: str) -> str:
    try:
        encoded = a_label(text)
    except ValueError as error:
        raise ValueError(f"{safe_repr(text)}: {error}") from None
    if not is_label(encoded):
        raise ValueError(f"{safe_repr(text)}: does not round-trip through IDNA encoding")
    return encoded


def _check_a_label(label: str) -> None:
    """Raise ValueError for an invalid A-label."""
    import idna  # A bare installation lacks it, and its commands must still load.

    try:
        round_trip = idna.alabel(idna.ulabel(label)).decode("ascii")
    except (idna.IDNAError, UnicodeError) as error:
        raise ValueError(f"{safe_repr(label)}: not a valid IDNA 2008 A-label ({error})") from None
    if round_trip != label:
        raise ValueError(f"{safe_repr(label)}: not a canonical A-label; use {round_trip}")


WILDCARD: Final = "*."


def wildcard_of(name: str) -> str:
    """Return the wildcard domain that matches a hostname."""
    return WILDCARD + name.partition(".")[2]


ANY_HOSTNAME: Final = "*"
"""The hostname of a listener's default app, which gets the requests that no other app matches."""


def is_wildcard(pattern: str) -> bool:
    """Return whether a hostname pattern matches more than one hostname."""
    return pattern.startswith("*")


def canonical_pattern(text: str) -> str:
    """Return a canonical hostname, a wildcard such as `*.example.com`, or `*`.

    Raises:
        ValueError: The pattern is invalid. The message explains how to fix it.
    """
    text = text.strip()
    if text == ANY_HOSTNAME:
        return text
    if "*" in text.removeprefix(WILDCARD):
        raise ValueError(
            f"{safe_repr(text)}: a wildcard must be the entire first label, as in *.example.com"
        )
    if not text.startswith(WILDCARD):
        return canonical_hostname(text)
    _check_length(text, MAX_HOSTNAME)
    try:
        # Validate the shortest hostname that the wildcard matches.
        return "*" + canonical_hostname("a" + text[1:])[1:]
    except ValueError:
        raise ValueError(
            f"{safe_repr(text)}: must be *. followed by a valid domain, as in *.example.com"
        ) from None


def are_patterns(texts: Sequence[str]) -> bool:
    """Return whether all strings are canonical hostnames or wildcards."""
    return are_hostnames(texts) or all(_is_canonical(canonical_pattern, text) for text in texts)


def hostname_key(pattern: str, listener: str | None) -> str:
    """Return the key under which an app claims a hostname pattern and the proxy looks it up.

    An app's `*.example.com` matches any depth and has the key `.example.com`, which keeps it apart
    from a custom domain's one-label wildcard. A named listener is appended as `@LISTENER`.
    """
    key = pattern[1:] if pattern.startswith(WILDCARD) else pattern
    return key if listener is None else f"{key}@{listener}"


def split_hostname_key(key: str) -> tuple[str, str | None]:
    """Return the pattern and the listener of a key from `hostname_key`."""
    name, _, listener = key.partition("@")
    return f"*{name}" if name.startswith(".") else name, listener or None


def wildcards_above(pattern: str) -> Iterator[str]:
    """Yield the other wildcards that match everything a pattern does, longest first."""
    domain = pattern.removeprefix(WILDCARD).partition(".")[2]
    while domain:
        yield WILDCARD + domain
        domain = domain.partition(".")[2]


def kubernetes_service(hostname: str) -> tuple[str, str] | None:
    """Return the namespace and name in a lowercase `NAME.NAMESPACE.svc[.cluster.local]`."""
    labels = hostname.removesuffix(".").removesuffix(".cluster.local").split(".")
    return (labels[1], labels[0]) if len(labels) == 3 and labels[2] == "svc" else None


# RFC 952/1123 labels, plus `_`, which occurs in practice and just results in an unknown host.
_NAME = re.compile(
    rb"(?=.{1,253}\Z)[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?"
    rb"(?:\.[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?)*\Z"
)
_IPV6 = re.compile(rb"\[[0-9a-f:.]{2,45}\]\Z")


def hostname_of(authority: bytes) -> bytes | None:
    """Return the lowercase hostname of a Host header or authority, without port or trailing dot.

    Return None unless the value is `host[:port]` with a valid host and a port from 0 to 65535 (RFC
    3986 3.2.2, 3.2.3). The port may be empty. IPv6 addresses keep their brackets.
    """
    host = authority.lower()
    colon = host.rfind(b":")
    if colon >= 0 and colon > host.rfind(b"]"):
        port = host[colon + 1 :]
        if port and (not port.isdigit() or len(port) > 5 or int(port) > 65_535):
            return None
        host = host[:colon]
    if host[:1] == b"[":
        return host if _valid_ipv6(host) else None
    if host[-1:] == b".":
        host = host[:-1]
    return host if _NAME.match(host) else None


def _valid_ipv6(host: bytes) -> bool:
    if not _IPV6.match(host):
        return False
    try:
        ipaddress.IPv6Address(host[1:-1].decode())
    except ValueError:
        return False
    return True


def is_localhost(hostname: str) -> bool:
    """Return whether clients resolve a name to their own machine (RFC 6761 6.3)."""
    return hostname == "localhost" or hostname.endswith(".localhost")


# A check takes 50 us, and all gateways repeatedly read all records.
_VALID_A_LABELS: Memo[str, None] = Memo(_check_a_label, 2 * MIB, len)
