"""Parses and checks `smartgw init --app`."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

from smartgw.base.hostnames import canonical_hostname
from smartgw.base.reserved_names import Reserved, default_label
from smartgw.client.parser import app_address
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.sidecar.options import expand_port


@dataclass(frozen=True, slots=True, kw_only=True)
class AppOption:
    """An app to serve at `NAME.DOMAIN` and at its additional `hostnames`."""

    name: str
    hostnames: tuple[str, ...]
    address: Address

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `NAME[,HOSTNAME...]=URL`. Raises ValueError."""
        names, equals, url = text.partition("=")
        name, *hostnames = names.split(",")
        if not equals or default_label(name) is None:
            raise ValueError(
                "expected NAME=URL or NAME,HOSTNAME=URL, such as shop=3000; NAME "
                "may contain only lowercase letters, digits and hyphens"
            )
        return cls(
            name=name,
            hostnames=tuple(map(canonical_hostname, hostnames)),
            address=app_address(expand_port(url)),
        )


def check_apps(apps: Sequence[AppOption], domain: str) -> None:
    """Raise ValueError unless an installation with the base domain can serve all the names."""
    reserved = Reserved.of([domain], [f"api.{domain}"])
    for app in apps:
        canonical_hostname(f"{app.name}.{domain}")
        if reserved.has_label(app.name):
            raise ValueError(f"the gateway itself uses {app.name}.{domain}; choose another name")
        for hostname in filter(reserved.has_hostname, app.hostnames):
            raise ValueError(
                f"{hostname} belongs to the base domain, where apps are served at NAME.{domain}; "
                f"omit it, or use a base domain such as --domain apps.{domain}"
            )
    counts = Counter(name for app in apps for name in (app.name, *app.hostnames))
    for name, count in counts.items():
        if count > 1:
            raise ValueError(f"{name} is given {count} times; give each name once")
