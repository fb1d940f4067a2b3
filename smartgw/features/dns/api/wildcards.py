"""Plans the wildcard records that point all app hostnames under a base domain at the gateways."""

from dataclasses import dataclass
from typing import Final

from smartgw.base.reserved_names import PROOF_LABEL
from smartgw.features.dns.api.models import SOA_TIMES, SOA_TTL, apex_records, parse_contact
from smartgw.features.dns.api.writes import Plan, plan_edit
from smartgw.features.dns.catalog import Version
from smartgw_dns.zones.declarations import DEFAULT_TTL, Addresses
from smartgw_dns.zones.edits import Change, build
from smartgw_dns.zones.records import ALL_GATEWAYS
from smartgw_dns.zones.zone import GATEWAYS, RRset

_FIXED_TTL: Final = 300
"""The default TTL of addresses that do not follow the gateways' readiness."""


@dataclass(frozen=True, slots=True)
class Wildcards:
    """What is wanted for one base domain. Names are in wire format.

    Attributes:
        addresses: None for the addresses of the ready gateways.
        nameservers: Those of a new zone. None for `ns` under the base domain.
        requested_ttl: None for the default.
    """

    base: bytes
    addresses: Addresses | None
    nameservers: list[bytes] | None
    requested_ttl: int | None

    @property
    def ttl(self) -> int:
        if self.requested_ttl is not None:
            return self.requested_ttl
        return DEFAULT_TTL if self.addresses is None else _FIXED_TTL

    def plan_edit(self, before: Version) -> Plan:
        """Set the wildcards in an existing zone."""
        return plan_edit(before, self._records(before))

    def plan_new_zone(self, serial: int, gateways: Addresses) -> Plan:
        """Create the base domain's zone. `gateways` are the addresses of all known gateways."""
        own_server = _child("ns", self.base)
        records = apex_records(
            origin=self.base,
            servers=[own_server] if self.nameservers is None else self.nameservers,
            contact=parse_contact(None, self.base),
            ttl=SOA_TTL,
            times=list(SOA_TIMES.values()),
            serial=serial,
        )
        if self.nameservers is None and self.addresses is not None:
            records += _fixed(own_server, self.addresses, self.ttl)
        elif self.nameservers is None:
            # A name server's addresses must match the fixed glue records at the registrar.
            records += _fixed(own_server, gateways, _FIXED_TTL)
        return Plan(build(self.base, records + self._records(None)), None)

    def _records(self, before: Version | None) -> list[Change]:
        # Any record under the verification label would hide the base domain's wildcard there
        # (RFC 4592 4.4), so that label needs its own wildcard.
        changes = []
        for parent in (self.base, _child(PROOF_LABEL, self.base)):
            owner = _child("*", parent)
            if self.addresses is None:
                changes.append(Change(owner, GATEWAYS, RRset(GATEWAYS, self.ttl, (ALL_GATEWAYS,))))
                continue
            changes += _fixed(owner, self.addresses, self.ttl)
            if before is not None and owner in before.zone.declared:
                changes.append(Change(owner, GATEWAYS, rrset=None))
        return changes


def _child(label: str, parent: bytes) -> bytes:
    return bytes((len(label),)) + label.encode() + parent


def _fixed(owner: bytes, addresses: Addresses, ttl: int) -> list[Change]:
    return [
        Change(owner, rdtype, RRset(rdtype, ttl, items) if items else None)
        for rdtype, items in addresses.items()
    ]
