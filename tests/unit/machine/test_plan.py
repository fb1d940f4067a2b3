"""The number of workers that `init` and `join` choose."""

from argparse import Namespace

import pytest

from smartgw.base.os import resources
from smartgw.machine.cli.setup import plan_machine


@pytest.mark.parametrize(
    ("cores", "mib", "option", "workers"),
    [
        (0.5, 256, None, 1),
        (2, 16_384, None, 1),
        (2.9, 16_384, None, 1),
        (4, 1_900, None, 3),
        (4, 1_024, None, 1),
        (64, 2_048, None, 3),
        (64, 262_144, None, 8),
        (64, 262_144, 1, 1),
        (1, 512, 12, 12),
    ],
)
def test_workers(
    monkeypatch: pytest.MonkeyPatch, cores: float, mib: int, option: int | None, workers: int
) -> None:
    monkeypatch.setattr(resources, "cores", lambda: cores)
    monkeypatch.setattr(resources, "memory", lambda: mib << 20)
    args = Namespace(id="gw-1", address="10.0.0.1", public_address=None, port=None, workers=option)
    assert plan_machine(args).workers == workers
