"""Remedies for missing certificates, by the first word of the reason."""

from types import MappingProxyType
from typing import Final

from smartgw.features.domains.proofs import ProofFault
from smartgw_certs.admission import Obstacle

HINTS: Final = MappingProxyType(
    {
        Obstacle.OFF.value: "set certs.domains = true",
        Obstacle.NO_WAY.value: "serve a zone with _acme-challenge of this domain",
        Obstacle.CAA.value: "allow the authority in the domain's CAA records; correct or "
        "remove an accounturi or validationmethods there",
        ProofFault.HTTP_UNREACHABLE.value: "let port 80 of this address reach a gateway, or remove "
        "the address from the DNS; if only the gateways cannot reach it, run `smartgw certs renew`",
        ProofFault.HTTP_ANSWER.value: "another server answers there: remove its address",
        ProofFault.ADDRESS_REFUSED.value: "the domain leads into a private network: mend its DNS",
        ProofFault.NO_ANSWER.value: "the domain's DNS does not answer: mend it",
        ProofFault.NOT_EVERYWHERE.value: "have all name servers of the zone follow its primary",
        "dns_update": "let the key of certs.dns_updates change TXT records at this server",
        "connection": "let port 80 of the domain reach a gateway",
        "unauthorized": "another server answers there: remove its address",
        "dns": "mend the domain's DNS",
    }
)


def hint(reason: str) -> str | None:
    """Return the remedy, or None if waiting is enough or only the authority's message helps."""
    return HINTS.get(reason.partition(":")[0])
