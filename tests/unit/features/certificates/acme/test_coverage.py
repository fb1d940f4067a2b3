"""A hostname's status shows no more of a failed order than the certificates API shows a tenant."""

from unittest.mock import Mock

import pytest

from smartgw.features.certificates.acme.status import CertificateStatus
from smartgw.features.certificates.data.records import CertificateRecord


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
