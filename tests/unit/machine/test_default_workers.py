"""Tests the number of workers that the supervisor chooses."""

from pathlib import Path

import pytest

from smartgw.base.os import resources
from smartgw.machine.supervisor.workers import workers_environment

VARIABLE = "SMARTGW_PROCESSES__WORKERS"


@pytest.mark.parametrize(
    ("cores", "mib", "workers"),
    [
        (0.5, 256, 1),
        (2, 16_384, 1),
        (2.9, 16_384, 1),
        (4, 1_900, 3),
        (4, 1_024, 1),
        (64, 2_048, 3),
        (64, 262_144, 8),
    ],
)
def test_workers(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cores: float, mib: int, workers: int
) -> None:
    monkeypatch.setattr(resources, "cores", lambda: cores)
    monkeypatch.setattr(resources, "memory", lambda: mib << 20)
    config = tmp_path / "smartgw.toml"
    config.write_text("[processes]\nshutdown_delay = 0\n")
    assert workers_environment(config) == {VARIABLE: str(workers)}


def test_the_operator_overrides_the_number(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    config = tmp_path / "smartgw.toml"
    config.write_text("[processes]\nworkers = 12\n")
    assert workers_environment(config) == {}
    config.write_text("")
    monkeypatch.setenv(VARIABLE, "12")
    assert workers_environment(config) == {}
