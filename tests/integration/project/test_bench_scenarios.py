"""Tests how `./run bench` lists and runs scenarios."""

from pathlib import Path

import pytest

from tests.bench import catalog, compare
from tests.bench.__main__ import main
from tests.bench.cases import NAMES


def test_only_the_chosen_scenario_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "example_scenarios"
    folder.mkdir()
    (folder / "exit_code.py").write_text('"""Exits."""\ndef main(argv): return int(argv[0])')
    (folder / "broken.py").write_text('"""Fails.\n\nDetails."""\nraise RuntimeError')
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(catalog, "FOLDER", folder)
    monkeypatch.setattr(catalog, "PACKAGE", folder.name)
    assert catalog.listing() == "  broken     Fails.\n  exit-code  Exits."
    assert main(["exit-code", "7"]) == 7


def test_the_help_lists_the_scenarios(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--help"])
    assert "longest stall of each feature" in capsys.readouterr().out


def test_no_scenario_hides_a_case_or_proxy() -> None:
    assert not catalog.scenarios().keys() & {*NAMES, *compare.PROXY_NAMES}
