"""When `gateways leave` may delete a machine's keys."""

from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.cli import leave
from smartgw.machine.supervisor.pinned import PinnedGateway
from tests.unit.machine.test_sync import LOCAL, members


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        (["absent", "removed"], True),
        ([None, "absent"], True),
        (["absent", "active"], False),  # The first gateway was started from an old disk.
        (["leaving", "absent"], False),
    ],
)
def test_a_machine_is_gone_only_if_all_that_answer_agree(
    answers: list[str | None], expected: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    others = [replace(LOCAL, id=f"other-{number}") for number in range(len(answers))]
    membership = replace(members(LOCAL, *others, revision=1), clusters=())
    remaining = iter(answers)
    monkeypatch.setattr(PinnedGateway, "state_of", lambda *_: next(remaining))
    assert leave._is_gone(MachineDirectory(tmp_path), membership, LOCAL) is expected
