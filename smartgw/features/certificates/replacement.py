"""Decides whether an upload would break HTTPS for visitors who can connect now."""

from dataclasses import dataclass

from smartgw.base.hostnames import ANY_HOSTNAME
from smartgw.features.certificates.data.validity import Validity
from smartgw_certs.selection import Certificate
from smartgw_certs.trust import Audience, Trust


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """An upload, or a certificate that it would replace.

    Attributes:
        certificate: Its `names` are those that the certificate itself lists.
        is_built_in: Whether the built-in CA issued it, which only stands in for a real CA.
    """

    certificate: Certificate
    trust: Trust
    is_built_in: bool = False

    @property
    def validity(self) -> Validity:
        certificate = self.certificate
        return Validity(not_before=certificate.not_before, not_after=certificate.not_after)

    def lists(self, hostname: str) -> bool:
        """Return whether it is for a hostname. A listener's default is for any that it lists."""
        return hostname == ANY_HOSTNAME or self.certificate.covers(hostname)


def upload_warning(upload: Candidate, now: float) -> str:
    """Return why some visitors reject an upload, or ""."""
    if not upload.validity.is_valid(now):
        condition = upload.validity.condition(now)[1]
        return condition[:1].lower() + condition[1:]
    return upload.trust.warning


def breakage(
    hostname: str, upload: Candidate, current: Candidate, now: float, *, is_renewal: bool = False
) -> str:
    """Return why visitors who accept `current` for a hostname would reject the upload, or "".

    `is_renewal` means that the upload's root was already confirmed for the hostname.
    """
    if not current.validity.is_valid(now) or not current.lists(hostname):
        return ""
    if not upload.validity.is_valid(now):
        return upload_warning(upload, now)
    if current.trust.audience is Audience.NOBODY:
        return ""
    if not upload.lists(hostname):
        return f"the certificate does not cover {hostname}"
    names = current.certificate.names
    if hostname == ANY_HOSTNAME and names and not any(map(upload.certificate.covers, names)):
        return f"the certificate does not cover {min(names)}"
    may_change_root = is_renewal or current.is_built_in
    if may_change_root and upload.trust.audience is not Audience.NOBODY:
        return ""
    return "" if upload.trust.continues(current.trust) else upload.trust.warning
