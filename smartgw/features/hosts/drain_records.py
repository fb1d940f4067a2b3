"""The records of drained hosts, which make a drain hold on every gateway (contract 11.1)."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.protocol.strict_json import check_members

DRAINS: Final = "drains"
MAX_DRAINS: Final = 10_000


@dataclass(frozen=True, slots=True)
class HostDrain:
    """An operator has drained this host, so the gateways of its cluster send it no new callers."""

    cluster: str
    host_id: str

    @property
    def key(self) -> str:
        return f"{DRAINS}.{self.cluster}.{self.host_id}"


def read_drain(fields: Mapping[str, Any]) -> HostDrain:
    """Parse a stored drain. Raises ValueError."""
    check_members(fields, frozenset(("v", "cluster", "host_id")))
    return HostDrain(check_id("cluster", fields["cluster"]), check_id("host id", fields["host_id"]))
