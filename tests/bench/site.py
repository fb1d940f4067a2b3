"""Where a proxy of the benchmark runs, and how it is started: the values that its parts share."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from smartgw.base.os.scratch import write_private
from smartgw_certs.local import new_authority
from tests.bench.cases import BASE_DOMAIN, HOSTNAME


@dataclass(frozen=True, slots=True)
class Site:
    """What a proxy is told: its folder, its ports, and which hostnames lead where.

    `hostnames` lead to the upstream at `upstream_port`, ECHO_HOSTNAME to `echo_port`; our
    gateway learns both from the bus of `cluster`. `long_leases` are for hosts that announce
    themselves only once. `spare_ports` are for a second gateway. HTTPS is served at `tls_port`, if
    there is one, with the certificate and the key in `certificate`.
    """

    folder: Path
    port: int
    internal_port: int
    upstream_port: int
    echo_port: int
    nats_port: int
    cluster: str
    enrollment: Path | None
    hostnames: Sequence[str]
    long_leases: bool = False
    spare_ports: tuple[int, int, int] = (0, 0, 0)
    tls_port: int = 0
    certificate: Path = Path()


@dataclass(frozen=True, slots=True)
class Launch:
    """How to start a proxy."""

    command: list[str]
    env: Mapping[str, str] = field(default_factory=dict)


def write_certificate(folder: Path) -> Path:
    """Return a new file with a certificate for HOSTNAME, and its key."""
    now, path = time.time(), folder / "site.pem"
    chain, key = new_authority("bench", BASE_DOMAIN, now).sign([HOSTNAME], now)
    write_private(path, (chain + key).decode())
    return path
