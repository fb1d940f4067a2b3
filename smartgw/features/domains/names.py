"""Validates and normalizes the names of custom domains."""

import ipaddress
import re
import unicodedata
from collections.abc import Callable
from enum import StrEnum
from typing import Final

from smartgw.base.hostnames import (
    HOSTNAME_BYTES,
    MAX_HOSTNAME,
    ONLY_THE_HOSTNAME,
    WILDCARD,
    canonical_label,
)
from smartgw.base.reserved_names import Reserved

SPECIAL_USE: Final = frozenset(
    ("local", "localhost", "internal", "onion", "alt", "invalid", "arpa")
)
"""Special-use top-level domains, which are not part of the public DNS (RFC 6761, RFC 6762)."""

_FULL_STOPS = str.maketrans("\u3002\uff0e\uff61", "...")
# WHATWG URL 3.5: a host whose last label is a number is an IPv4 address, or an error.
_ENDS_IN_NUMBER = re.compile(r"(?:[^\s/:?#@\[\]%\\<>^|]*\.)?(?:[0-9]+|0x[0-9a-f]*)\.?\Z")


class DomainNameError(StrEnum):
    """The reason why a domain name is rejected. The first matching reason applies."""

    IP_ADDRESS = "ip_address"
    BAD_NAME = "bad_name"
    SPECIAL_USE = "special_use"
    SINGLE_LABEL = "single_label"
    OWN_NAME = "own_name"
    PUBLIC_SUFFIX = "public_suffix"


class NameRefused(ValueError):
    """The domain name is invalid."""

    def __init__(self, reason: DomainNameError, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason


def canonical_domain(text: str, reserved: Reserved, is_public_suffix: Callable[[str], bool]) -> str:
    """Return a domain in canonical form: lowercase A-labels without a trailing dot.

    `is_public_suffix` is called with a name in this form. Raises NameRefused.
    """
    if len(text) > MAX_HOSTNAME:
        raise NameRefused(
            DomainNameError.BAD_NAME, f"the domain is longer than {MAX_HOSTNAME} characters"
        )
    text = text.strip()
    if _parses_as_address(text):
        raise NameRefused(
            DomainNameError.IP_ADDRESS,
            f"{text!a} is an IP address, or browsers would parse it as one",
        )
    if "/" in text or ":" in text:
        raise NameRefused(DomainNameError.BAD_NAME, ONLY_THE_HOSTNAME)
    wildcard = WILDCARD if text.startswith(WILDCARD) else ""
    name = _labels(text.removeprefix(wildcard).removesuffix("."))
    if len(wildcard + name) > HOSTNAME_BYTES:
        raise NameRefused(
            DomainNameError.BAD_NAME,
            f"the domain is longer than {HOSTNAME_BYTES} bytes as A-labels",
        )
    tld = name.rpartition(".")[2]
    if tld in SPECIAL_USE:
        raise NameRefused(DomainNameError.SPECIAL_USE, f"names in .{tld} are not in the public DNS")
    if tld == name:
        raise NameRefused(
            DomainNameError.SINGLE_LABEL,
            f"{name} has only one label; use a full domain name such as shop.example.com",
        )
    if reserved.has_hostname(name):
        raise NameRefused(
            DomainNameError.OWN_NAME,
            (
                f"{name} is reserved for the gateways; to use a name under a base domain, set the "
                "app's label"
            ),
        )
    if is_public_suffix(name):
        raise NameRefused(
            DomainNameError.PUBLIC_SUFFIX,
            f"{name} is a public suffix; use a domain registered under it",
        )
    return wildcard + name


def is_wildcard(domain: str) -> bool:
    """Return whether a domain is a wildcard."""
    return domain.startswith(WILDCARD)


def proof_domain(domain: str) -> str:
    """Return the name at which ownership is proven: the domain without any leading `*.`."""
    return domain.removeprefix(WILDCARD)


def _labels(name: str) -> str:
    try:
        return ".".join(map(canonical_label, name.split(".")))
    except ValueError as error:
        raise NameRefused(DomainNameError.BAD_NAME, str(error)) from None


def _parses_as_address(text: str) -> bool:
    """Return whether browsers would parse a name as an IP address, including full-width digits."""
    host = unicodedata.normalize("NFKC", text.translate(_FULL_STOPS)).lower()
    if _ENDS_IN_NUMBER.match(host):
        return True
    try:
        ipaddress.IPv6Address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return True
