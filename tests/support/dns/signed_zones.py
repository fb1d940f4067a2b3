"""Signs zones for tests, using two keys that are generated once."""

import time

from smartgw_dns.dnssec.signed_zone import SignedZone, sign
from smartgw_dns.dnssec.signer import generate
from smartgw_dns.dnssec.signing import Signing, ZoneKey
from smartgw_dns.zones.zone import Zone

KEYS = tuple(ZoneKey(dnskey, pem.decode(), 1) for dnskey, pem in (generate(), generate()))
SIGNING = Signing(KEYS[:1], int(time.time()), 3_600)


def signed(zone: Zone, previous: Zone | None = None, signing: Signing = SIGNING) -> SignedZone:
    """Sign a zone."""
    return sign(zone, signing, str.encode, previous)
