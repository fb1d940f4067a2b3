"""A hostname's status shows no more of a failed order than the certificates API shows a tenant."""

from unittest.mock import Mock

import pytest

from smartgw.features.certificates.acme.status import CertificateStatus, hint
from smartgw.features.certificates.data.records import CertificateRecord
from smartgw_certs.admission import Obstacle


@pytest.mark.parametrize(
    ("reason", "fix"),
    [
        ("dns_provider: the account SECRET may not edit the zone", "ask the operator"),
        ("caa: accounturi must be SECRET", "CAA records"),
        ("cdn_strict: SECRET", "Always Use HTTPS"),
        ("the CA cannot be reached (SECRET: refused)", "outbound"),
    ],
)
def test_only_the_code_of_a_failure_is_shown(reason: str, fix: str) -> None:
    inventory = Mock(obstacles={})
    inventory.get.return_value.record = CertificateRecord(("shop.example.com",), reason=reason)
    coverage = CertificateStatus(inventory, Mock(), Mock()).coverage("shop.example.com")
    assert "SECRET" not in repr(coverage)
    assert fix in coverage.fix


def test_a_wildcard_without_delegation_is_told_which_record_to_add() -> None:
    """The domain already has another CNAME record, which routes its traffic."""
    name = "*.example.com"
    inventory = Mock(obstacles={name: Obstacle.NO_CHALLENGE})
    inventory.get.return_value.record = CertificateRecord((name,))
    coverage = CertificateStatus(inventory, Mock(), Mock()).coverage(name)
    assert "_acme-challenge CNAME record" in coverage.fix
    assert "_acme-challenge CNAME record" in str(hint(coverage.error))
