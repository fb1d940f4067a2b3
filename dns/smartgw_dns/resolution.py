"""Strips data about the gateway's own zones from resolver responses (contract 8.2).

Only the alias chain that starts at the queried name is kept. If an alias points into the gateway's
zones, the rest of the chain is resolved locally.
"""

from collections.abc import Sequence

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset

from smartgw_dns.zones.catalog import DS, MOST_STEPS, Catalog, Owned
from smartgw_dns.zones.zone import CNAME, DNAME, SOA, Fit, name_of, wire_of

_Rrsets = list[dns.rrset.RRset]


class Resolution:
    """The resolution of one name outside the gateway's zones.

    While `name` is not None, query the resolvers for it and pass the response to `feed`. The final
    answer is then in `message`. `qname` is in wire format, and `rdtype` is a single type.
    """

    def __init__(self, catalog: Catalog, qname: bytes, rdtype: int) -> None:
        self.name: bytes | None = qname
        self._catalog = catalog
        self._rdtype = rdtype
        code = dns.rdatatype.RdataType.make(rdtype)
        self.message = dns.message.make_response(dns.message.make_query(name_of(qname), code))
        self._seen = {qname.lower()}

    def take(self, told: dns.message.Message) -> None:
        """Process the resolvers' answer for `name`."""
        assert self.name is not None
        name, self.name = name_of(self.name), None
        made = self.message
        if len(self._seen) == 1:
            made.flags |= told.flags & dns.flags.AD
        while True:
            found = [rrset for rrset in told.answer if rrset.name == name]
            ends = [rrset for rrset in found if rrset.rdtype == self._rdtype]
            alias = next((rrset for rrset in found if rrset.rdtype == CNAME), None)
            if ends or alias is None:
                made.answer += ends
                made.set_rcode(told.rcode())
                if not ends:
                    made.authority = self._negative(told.authority, name)
                return
            made.answer += self._redirections(told.answer, name)
            made.answer.append(alias)
            name = alias[0].target
            if not self._is_new(name):
                return
            if self._is_ours(name):
                self._go_on_here(name)
                return

    def _go_on_here(self, name: dns.name.Name) -> None:
        """Continue an alias chain in the gateway's zones. The chain may leave them again."""
        made = self.message
        made.flags &= ~dns.flags.AD
        found = self._catalog.lookup_wire(wire_of(name), self._rdtype)
        made.answer += _as_dnspython(found.answer)
        last = found.answer[-1].rrset if found.answer else None
        if last is not None and last.rdtype == CNAME != self._rdtype:
            target = name_of(last.rdatas[0])
            if not self._is_ours(target):
                if self._is_new(target):
                    self.name = last.rdatas[0]
                return
        made.set_rcode(dns.rcode.Rcode.make(found.rcode))
        made.authority = _as_dnspython(found.authority)

    def _is_new(self, name: dns.name.Name) -> bool:
        """Return whether an alias can be followed without a loop or an overlong chain."""
        key = wire_of(name).lower()
        if key in self._seen or len(self._seen) > MOST_STEPS:
            return False
        self._seen.add(key)
        return True

    def _is_ours(self, name: dns.name.Name) -> bool:
        """Return whether a name is in the gateway's zones and is not delegated."""
        key = wire_of(name).lower()
        zone = self._catalog.find(key, self._rdtype)
        if zone is None or not zone.known:
            return zone is not None
        place = zone.place(key)
        return place.fit is not Fit.CUT or (self._rdtype == DS and place.key == key)

    def _redirections(self, told: Sequence[dns.rrset.RRset], name: dns.name.Name) -> _Rrsets:
        """Return the DNAME records that caused an alias (RFC 6672 3.1)."""
        return [
            rrset
            for rrset in told
            if rrset.rdtype == DNAME
            and name != rrset.name
            and name.is_subdomain(rrset.name)
            and not self._is_ours(rrset.name)
            and rrset not in self.message.answer
        ]

    def _negative(self, told: Sequence[dns.rrset.RRset], name: dns.name.Name) -> _Rrsets:
        """Return the SOA that limits the caching of a negative answer (RFC 2308 5)."""
        return [
            rrset
            for rrset in told
            if rrset.rdtype == SOA
            and name.is_subdomain(rrset.name)
            and not self._is_ours(rrset.name)
        ]


def _as_dnspython(section: Sequence[Owned]) -> _Rrsets:
    return [rrset for owned in section for rrset in owned.to_dnspython()]
