"""17.7: the version that a host reports is untrusted, and is compared numerically."""

import pytest

from smartgw_hosts.protocol.messages import Description, description_to_json, read_description
from smartgw_hosts.protocol.release import is_older
from tests.support.gateway import identity_of


@pytest.mark.parametrize(
    "value", [None, 1, ["0.0.1"], "0.0.1\n", "0.0.1\x1b[2J", "0.0.1; run this", "9" * 5000 + ".0.0"]
)
def test_anything_but_a_version_is_ignored(value: object) -> None:
    sent = Description("http://10.0.0.5:9000", (), identity_of("host").public_key, 100, "", "")
    assert read_description(description_to_json(sent) | {"apps": [], "release": value}) == sent


@pytest.mark.parametrize(
    ("release", "expected"),
    [
        ("0.9.0", True),
        ("0.10.0rc1", True),
        ("0.10.0", False),
        ("0.10.0+local", False),
        ("1.0.0", False),
        ("", False),
    ],
)
def test_only_an_earlier_version_is_older(release: str, expected: bool) -> None:
    assert is_older(release, "0.10.0") is expected
