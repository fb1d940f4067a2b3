"""Computes the status of Ingresses."""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Any, Final

from smartgw.kubernetes.compiler import rejection
from smartgw.kubernetes.model import (
    CONFLICTED,
    GUARD_NOT_ENFORCED,
    NO_ADDRESS,
    ApplyOutcome,
    ObjectCondition,
    Source,
    Translation,
)
from smartgw.kubernetes.objects import Observed

ERROR_PREFIX: Final = "smartgw.io/"


class IngressStatuses:
    """The statuses that follow from one reconciliation.

    An Ingress has no conditions. A served one gets its class's addresses, which external-dns
    publishes, and a rejected one gets a port with an error. It keeps any addresses that it has, so
    that a bad edit does not delete its DNS records. While clusters disagree, it gets both the
    class's addresses and the error, because its hostname is still served.
    """

    def __init__(
        self,
        translation: Translation,
        outcome: ApplyOutcome,
        shared_addresses: Sequence[str],
        own_addresses: Mapping[Source, Sequence[str]],
    ) -> None:
        self._failures = {each.source: each for each in address_failures(translation, outcome)}
        self._failures.update(outcome.failures)
        self._shared_addresses = shared_addresses
        self._own_addresses = {
            ingress: own_addresses.get(owner, ())
            for ingress, owner in translation.address_owners.items()
        }
        self._accepted = {
            verdict.source: verdict
            for verdict in translation.verdicts
            if verdict.source.kind == "Ingress" and verdict.type == "Accepted"
        }

    def of(self, ingress: Observed) -> dict[str, Any] | None:
        """Return an Ingress's new status, or None if it is current or the Ingress is not ours."""
        source = ingress.manifest.source
        verdict = self._accepted.get(source)
        if verdict is None:
            return None
        failure = self._failures.get(source)
        if failure is not None and (verdict.ok or failure.reason == GUARD_NOT_ENFORCED):
            verdict = failure
        addresses = self._own_addresses.get(source, self._shared_addresses)
        served = [_address_entry(address) for address in addresses]
        current = (ingress.status.get("loadBalancer") or {}).get("ingress") or []
        if verdict.ok or verdict.type != "Accepted":
            entries = served
        elif verdict is failure and verdict.reason in (CONFLICTED, GUARD_NOT_ENFORCED, NO_ADDRESS):
            entries = [entry | _error_entry(verdict) for entry in served or [{}]]
        else:
            entries = [entry | _error_entry(verdict) for entry in current or [{}]]
        return None if current == entries else {"loadBalancer": {"ingress": entries}}


def address_failures(translation: Translation, outcome: ApplyOutcome) -> Iterator[ObjectCondition]:
    """Yield a verdict for each Ingress whose class lacks a pool port or an up-to-date Service."""
    errors = dict(outcome.service_errors)
    for port in translation.ports:
        if port not in outcome.ports:
            errors[port.owner] = "no port is left; enlarge listen.pool (controller.poolSize)"
    for ingress, owner in translation.address_owners.items():
        if owner in errors:
            yield rejection(ingress, NO_ADDRESS, f"{owner}: {errors[owner]}")


def _address_entry(address: str) -> dict[str, Any]:
    try:
        return {"ip": str(ip_address(address))}
    except ValueError:
        return {"hostname": address}


def _error_entry(verdict: ObjectCondition) -> dict[str, Any]:
    return {"ports": [{"port": 80, "protocol": "TCP", "error": ERROR_PREFIX + verdict.reason}]}
