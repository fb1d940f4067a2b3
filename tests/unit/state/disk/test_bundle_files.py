"""Runs `smartgw debug bundles check` on the case files of `tests.support.cases.bundles`."""

import json
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.features.apps.records import App, RulesHead
from smartgw.state.config_state import ConfigState
from smartgw.state.disk.bundle import ALL_TENANTS, BundleScope
from smartgw.state.disk_cache import bundle_of
from smartgw.state.kinds import key_of
from tests.support.paths import DATA_DIR
from tests.support.tenant_gateways import SIGNER

FOLDER = DATA_DIR / "bundles"
MANIFEST = json.loads((FOLDER / "bundles.json").read_text())


@pytest.mark.parametrize("case", MANIFEST["bundles"], ids=lambda case: case["file"])
def test_first_failed_check_is_the_reason(
    case: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    """The checks run in the documented order."""
    flags = {
        "key": "--key",
        "cluster": "--cluster",
        "gateway": "--gateway",
        "seen": "--last-generation",
        "seen_version": "--last-version",
    }
    options = [
        f"{flags[name]}={value}" for name, value in (MANIFEST | case).items() if name in flags
    ]
    code = main(["debug", "bundles", "check", str(FOLDER / case["file"]), "--json", *options])
    assert json.loads(capsys.readouterr().out)["reason"] == case["reason"]
    assert code == (case["verdict"] == "nack")


def test_a_missing_plugin_and_a_length_too_large(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A bundle with a missing plugin or an oversized length is rejected."""
    records = App("shop"), RulesHead("shop", b'{"plugins":[{"python":{"file":"a.py"}}]}')
    state = ConfigState().with_change({key_of(record): record for record in records})[0]
    data, file = bundle_of(state, BundleScope("c", "g", ALL_TENANTS), 1.0, SIGNER), tmp_path / "b"
    check = ["debug", "bundles", "check", str(file), "--plugins", str(tmp_path)]
    file.write_bytes(data)
    assert (
        main(check),
        "refused, missing_plugin" in " ".join(capsys.readouterr().out.split()),
    ) == (1, True)
    (tmp_path / "a.py").touch()
    assert main(check) == 0
    file.write_bytes(data.replace(b" %b " % data.split()[3], b" 536870913 ", 1))
    assert (main(check), "oversize" in capsys.readouterr().out) == (1, True)
