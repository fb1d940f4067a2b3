"""The description of a machine that is about to be set up."""

from dataclasses import dataclass, field

from smartgw.features.gateways.records import Ports


@dataclass(frozen=True, slots=True, kw_only=True)
class MachinePlan:
    """The fields of a `Machine` that are known before anything has been written to disk."""

    id: str
    address: str
    load_balancer: str = ""
    public_address: str
    public_ipv6: str = ""
    ports: Ports = field(default_factory=Ports)
    workers: int | None = None
    """None lets the supervisor choose whenever it starts the gateway."""
