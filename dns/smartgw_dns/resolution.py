"""Strips data about the gateway's own zones from resolver responses.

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

from smartgw_dns.zones.catalog import DS, MAX_ALIAS_STEPS, OwnedRRset, ZoneCatalog
from smartgw_dns.zones.zone import CNAME, DNAME, SOA, MatchKind, name_of, wire_of

type _Rrsets = list[dns.rrset.RRset]


class Resolution:
    """The resolution of one name outside the gateway's zones.

    While `name` is not None, query the resolvers for it and pass the response to `feed`. The final
    answer is then in `message`. `qname` is in wire format, and `rdtype` is a single type.
    """

    def __init__(self, catalog: ZoneCatalog, qname: bytes, rdtype: int) -> None:
        self.name: bytes | None = qname
        self._catalog = catalog
        self._rdtype = rdtype
        code = dns.rdatatype.RdataType.make(rdtype)
        self.message = dns.message.make_response(dns.message.make_query(name_of(qname), code))
        self._seen = {qname.lower()}

    def feed(self, received: dns.message.Message) -> None:
        """Process the resolvers' answer for `name`."""
        assert self.name is not None
        name, self.name = name_of(self.name), None
        response = self.message
        if len(self._seen) == 1:
            response.flags |= received.flags & dns.flags.AD
        while True:
            found = [rrset for rrset in received.answer if rrset.name == name]
            final_rrsets = [rrset for rrset in found if rrset.rdtype == self._rdtype]
            alias = next((rrset for rrset in found if rrset.rdtype == CNAME), None)
            if final_rrsets or alias is None:
                response.answer += final_rrsets
                response.set_rcode(received.rcode())
                if not final_rrsets:
                    response.authority = self._negative_soa(received.authority, name)
                return
            response.answer += self._dname_records(received.answer, name)
            response.answer.append(alias)
            name = alias[0].target
            if not self._is_new(name):
                return
            if self._is_local(name):
                self._continue_locally(name)
                return

    def _continue_locally(self, name: dns.name.Name) -> None:
        """Continue an alias chain in the gateway's zones. The chain may leave them again."""
        response = self.message
        response.flags &= ~dns.flags.AD
        found = self._catalog.lookup_wire(wire_of(name), self._rdtype)
        response.answer += _as_dnspython(found.answer)
        last = found.answer[-1].rrset if found.answer else None
        if last is not None and last.rdtype == CNAME != self._rdtype:
            target = name_of(last.rdatas[0])
            if not self._is_local(target):
                if self._is_new(target):
                    self.name = last.rdatas[0]
                return
        response.set_rcode(dns.rcode.Rcode.make(found.rcode))
        response.authority = _as_dnspython(found.authority)

    def _is_new(self, name: dns.name.Name) -> bool:
        """Return whether an alias can be followed without a loop or an overlong chain."""
        key = wire_of(name).lower()
        if key in self._seen or len(self._seen) > MAX_ALIAS_STEPS:
            return False
        self._seen.add(key)
        return True

    def _is_local(self, name: dns.name.Name) -> bool:
        """Return whether a name is in the gateway's zones and is not delegated."""
        key = wire_of(name).lower()
        zone = self._catalog.find(key, self._rdtype)
        if zone is None or not zone.known:
            return zone is not None
        match = zone.match(key)
        return match.fit is not MatchKind.CUT or (self._rdtype == DS and match.key == key)

    def _dname_records(self, received: Sequence[dns.rrset.RRset], name: dns.name.Name) -> _Rrsets:
        """Return the DNAME records that caused an alias (RFC 6672 3.1)."""
        return [
            rrset
            for rrset in received
            if rrset.rdtype == DNAME
            and name != rrset.name
            and name.is_subdomain(rrset.name)
            and not self._is_local(rrset.name)
            and rrset not in self.message.answer
        ]

    def _negative_soa(self, received: Sequence[dns.rrset.RRset], name: dns.name.Name) -> _Rrsets:
        """Return the SOA that limits the caching of a negative answer (RFC 2308 5)."""
        return [
            rrset
            for rrset in received
            if rrset.rdtype == SOA
            and name.is_subdomain(rrset.name)
            and not self._is_local(rrset.name)
        ]


def _as_dnspython(section: Sequence[OwnedRRset]) -> _Rrsets:
    return [rrset for owned in section for rrset in owned.to_dnspython()]
