"""The version that a host reports is untrusted, and is compared numerically."""

from pathlib import Path

import pytest

from smartgw.base.build import record
from smartgw_hosts.protocol.messages import Description, description_to_json, read_description
from smartgw_hosts.protocol.release import is_outdated
from smartgw_hosts.version import own_release
from tests.support.gateways.gateway import identity_of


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
    assert is_outdated(release, "0.10.0") is expected


def test_commits_of_one_version_are_told_apart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {
        "smart_gateway-0.1.0.dist-info/METADATA": "Name: smart-gateway\nVersion: 0.1.0\n",
        record.RECORD: record.BuildRecord("bd8ce3417538", {}).as_json(),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    release = own_release.__wrapped__()
    assert release == "0.1.0+bd8ce34"
    assert is_outdated("0.1.0+fffffff", release)
    for other in (release, "0.1.0", "0.2.0+fffffff"):
        assert not is_outdated(other, release)
