"""Compares an upload with the certificates that it would replace."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace

from smartgw.base.hostnames import is_wildcard, wildcard_of
from smartgw.features.certificates.data.supplied import patterns_for
from smartgw.features.certificates.data.trust import trust_of
from smartgw.features.certificates.replacement import Candidate, breakage, upload_warning
from smartgw.features.certificates.served import ServedCertificates, source_of
from smartgw.features.certificates.supplied.records import SuppliedCertificate
from smartgw_certs.checks import peek
from smartgw_certs.selection import Certificate, rank
from smartgw_certs.trust import Audience


@dataclass(frozen=True, slots=True)
class UploadReview:
    """What an upload does to visitors.

    Attributes:
        warning: Why some visitors reject it, or "".
        broken: A hostname that works now and would stop working for them, or "".
    """

    warning: str
    broken: str = ""


def review_upload(
    served: ServedCertificates,
    upload: Certificate,
    *,
    overwritten: Certificate | None,
    others: Collection[SuppliedCertificate],
    listener: str | None,
    now: float,
) -> UploadReview:
    """Review an upload. The `names` of a certificate are the hostnames that it is served for.

    Args:
        overwritten: The certificate that is stored under the upload's name.
        others: The supplied certificates on the upload's listener. One that has the same hostname
            counts as replaced, because a controller deletes it after the upload.
    """
    new = _candidate(served, upload)
    has_same_root = overwritten is not None and new.trust.continues(trust_of(overwritten.chain))
    for hostname, current in _replaced(served, upload, overwritten, others, listener, now):
        is_renewal = has_same_root and overwritten is not None and overwritten.covers(hostname)
        if reason := breakage(
            hostname, new, _candidate(served, current), now, is_renewal=is_renewal
        ):
            return UploadReview(reason, broken=hostname)
    return UploadReview(upload_warning(new, now))


def _replaced(
    served: ServedCertificates,
    upload: Certificate,
    overwritten: Certificate | None,
    others: Collection[SuppliedCertificate],
    listener: str | None,
    now: float,
) -> Iterator[tuple[str, Certificate]]:
    """Yield each hostname with a certificate whose place the upload takes."""
    if overwritten is not None:
        yield from ((name, overwritten) for name in sorted(upload.names & overwritten.names))
    for other in others:
        for name in sorted(upload.names.intersection(other.hostnames)):
            yield name, other.described
    if listener is not None:
        # There, the most specific hostname wins, even if its certificate has expired.
        by_name = {name: other for other in others for name in other.hostnames}
        for name in sorted(upload.names - (overwritten.names if overwritten else set())):
            if match := next(filter(None, map(by_name.get, patterns_for(name))), None):
                yield name, match.described
        return
    hostnames = set(upload.names)
    if any(map(is_wildcard, hostnames)) and trust_of(upload.chain).problem:
        hostnames |= {name for name in served.ordered_names() if wildcard_of(name) in upload.names}
    start = max(now, upload.not_before)
    for name in sorted(hostnames):
        current = served.find(name)
        if current is not None and rank(upload, name, start) >= rank(current, name, start):
            yield name, current


def _candidate(served: ServedCertificates, certificate: Certificate) -> Candidate:
    if certificate.load is not None:
        certificate = certificate.load() or certificate
    listed = peek(certificate.chain)
    trust = trust_of(certificate.chain)
    if trust.is_rejected and source_of(certificate) == "ordered":
        # A CA sends complete chains, so this is a private root that signs directly.
        trust = replace(trust, audience=Audience.PRIVATE)
    return Candidate(
        certificate=replace(certificate, names=frozenset() if listed is None else listed.names),
        trust=trust,
        is_built_in=served.is_built_in(certificate),
    )
