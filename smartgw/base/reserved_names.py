"""An app's default label, and the names that apps cannot use."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Self

from smartgw.base.hostnames import split_hostname_key

PROOF_LABEL: Final = "verify"
"""The label used for domain verification."""
_LABEL = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\Z")


def default_label(app_id: str) -> str | None:
    """Return the default label for an app, or None.

    The default is the app id, if it is a lowercase DNS label. Allowing uppercase could give two
    apps the same label.
    """
    return app_id if _LABEL.match(app_id) else None


@dataclass(frozen=True, slots=True)
class Reserved:
    """Reserved names: `labels` below each base domain, `hostnames`, and all names below `zones`."""

    labels: frozenset[str] = frozenset((PROOF_LABEL,))
    hostnames: frozenset[str] = frozenset()
    zones: tuple[str, ...] = ()
    gateway_hostnames: frozenset[str] = frozenset()
    """Those of `hostnames` that are reserved on named listeners too."""

    @classmethod
    def of(cls, base_domains: Iterable[str], gateway_hostnames: Iterable[str]) -> Self:
        """Return the reserved names for these domains and hostnames, given as
        lowercase A-labels.
        """
        bases, hostnames = tuple(base_domains), frozenset(gateway_hostnames)
        names = ((name, f".{base}") for name in hostnames | {*bases} for base in bases)
        labels = {name.removesuffix(zone) for name, zone in names if name.endswith(zone)}
        return cls(
            frozenset(labels | {PROOF_LABEL}),
            hostnames | {*bases},
            tuple(f".{base}" for base in bases),
            gateway_hostnames=hostnames,
        )

    def has_label(self, label: str) -> bool:
        """Return whether a label is reserved."""
        return label in self.labels

    def has_hostname(self, hostname: str) -> bool:
        """Return whether a hostname is reserved. For names below a base domain, use `has_label`."""
        return hostname in self.hostnames or hostname.endswith(self.zones)

    def is_apex(self, hostname: str) -> bool:
        """Return whether a hostname is a base domain that is not below another base domain."""
        return f".{hostname}" in self.zones and not hostname.endswith(self.zones)

    def has_name(self, name: str) -> bool:
        """Return whether a label or a key from `hostname_key` is reserved."""
        pattern, listener = split_hostname_key(name)
        if listener is not None:
            return pattern in self.gateway_hostnames
        return self.has_hostname(name) if "." in name else self.has_label(name)
