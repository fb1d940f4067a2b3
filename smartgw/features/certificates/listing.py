"""Describes certificates for the API, as visitors get them."""

import time
from collections.abc import Collection, Mapping
from typing import Any

from smartgw.base.hostnames import is_wildcard
from smartgw.features.certificates.data.records import certificate_key, hostname_from_key
from smartgw.features.certificates.data.validity import NOTICE_SECONDS, Validity
from smartgw.features.certificates.served import (
    ServedCertificates,
    is_supplied,
    source_of,
    trust_in,
)
from smartgw.features.certificates.supplied.records import SuppliedCertificate
from smartgw_certs.selection import Certificate
lazy from smartgw.features.certificates.acme.status import CertificateStatus

type Fields = dict[str, Any]
"""Some fields of a `CertificateResource`, with times in Unix seconds."""


def describe_order(
    served: ServedCertificates, view: CertificateStatus, name: str, asked: str = ""
) -> Fields:
    """Describe a name's order, and the certificate that it or its hostname `asked` is served."""
    order = view.describe(name)
    is_needed = view.is_needed(name)
    order["actions"] = ["renew"] if is_needed else ["delete"] * (order["source"] == "uploaded")
    hostnames = [asked] if asked else order["hostnames"]
    chosen = [served.find(hostname) for hostname in hostnames]
    first = chosen[0]
    if own := next((each for each in chosen if each and is_stored_as(each, name)), None):
        if not is_needed and not served.is_in_use(hostnames):
            return _with_condition(order, own) | {"state": "unused"}
        return _with_condition(order, own)
    if first is None or any(each is None or each.record != first.record for each in chosen):
        # The record may have a certificate that cannot be loaded.
        return order if order["state"] == "ordering" else order | {"state": "missing"}
    if first.uploaded and is_needed and _is_valid(first):
        order["actions"] = []  # a new order would not be served either
        if is_supplied(first):
            order |= dict.fromkeys(("next_order_at", "reason", "since", "hint")) | {"failures": 0}
            order["state"] = "valid"
    if order["state"] == "missing" or not _is_renewed(first):
        order["state"] = "valid"
    return _with_condition(order | _origin(first), first)


def describe_hostname(hostname: str, certificate: Certificate, app_id: str | None) -> Fields:
    """Describe the certificate of a hostname that has no order of its own."""
    fields = {"name": hostname, "hostnames": [hostname], "app_id": app_id, "state": "valid"}
    return _with_condition(fields | _origin(certificate), certificate)


def describe_supplied(served: ServedCertificates, record: SuppliedCertificate) -> Fields:
    """Return the fields of an upload without renewal that do not follow from its record."""
    certificate = record.described
    is_unused = record.listener is None and served.is_shadowed(certificate, time.time())
    fields = {"state": "unused" if is_unused else "valid", "actions": ["delete"]}
    return _with_condition(fields, certificate)


def describe_file(served: ServedCertificates, file: Certificate) -> Fields:
    """Describe a certificate in `certs.files`."""
    fields = {
        "name": name_of(file),
        "source": "file",
        "renew": False,
        "hostnames": sorted(file.names),
        "not_after": file.not_after,
        "state": "unused" if served.is_shadowed(file, time.time()) else "valid",
    }
    return _with_condition(fields, file)


def is_stored_as(certificate: Certificate, name: str) -> bool:
    """Return whether a certificate is the one that the gateways renew under a name."""
    return certificate.record == certificate_key(name)


def name_of(certificate: Certificate) -> str:
    """Return the name under which the API lists a certificate."""
    if is_supplied(certificate):
        return certificate.record.partition(".")[2].replace("=", ".")
    return hostname_from_key(certificate.record) or _first_name(certificate.names)


def _first_name(names: Collection[str]) -> str:
    return min(names, key=lambda name: (is_wildcard(name), name))


def _is_renewed(certificate: Certificate) -> bool:
    return bool(certificate.record) and not is_supplied(certificate)


def _is_valid(certificate: Certificate) -> bool:
    validity = Validity(not_before=certificate.not_before, not_after=certificate.not_after)
    return validity.is_valid(time.time())


def _origin(certificate: Certificate) -> Fields:
    return {
        "source": source_of(certificate),
        "renew": _is_renewed(certificate),
        "not_after": certificate.not_after,
        "served_by": name_of(certificate),
    }


def _with_condition(fields: Mapping[str, Any], certificate: Certificate) -> Fields:
    """Add the warning about a certificate, and correct the state if browsers reject it."""
    state = fields["state"]
    if not _is_valid(certificate):
        return {**fields, "state": "ordering" if state == "ordering" else "missing"}
    validity = Validity(not_before=certificate.not_before, not_after=certificate.not_after)
    due = validity.expiring_at
    if not fields.get("renew"):
        due = min(due, certificate.not_after - NOTICE_SECONDS)
    fields = {**fields, "expiring": time.time() >= due}
    if (trust := trust_in(certificate)) is None:
        return dict(fields)
    if trust.is_rejected and state != "unused":
        state = "untrusted"
    return {**fields, "state": state, "warning": trust.warning or None}
