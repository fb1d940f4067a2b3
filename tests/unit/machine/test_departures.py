"""`gateways remove` and `gateways leave` after an interrupted attempt."""

from argparse import Namespace
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from smartgw.client.client import ApiClient
from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.cli import leave, remove
from tests.unit.features.gateways.test_changes import machine, members


@pytest.mark.parametrize("remaining", ["a", "ac"])
def test_an_unknown_machine_means_success_only_if_all_are_gone(
    remaining: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = Mock(ApiClient)
    api.request.return_value.status = 404
    api.result.side_effect = CommandError('"b" was not found')
    monkeypatch.setattr(remove, "fetch_membership", lambda _: members(*map(machine, remaining)))
    removal = remove._Removal(Namespace(force=False), api, ["b", "c"])
    removal.effects = {"to": None}
    with pytest.raises(CommandError) if "c" in remaining else nullcontext():
        assert removal.store()


def test_leaving_forgets_an_unfinished_return(tmp_path: Path) -> None:
    directory = MachineDirectory(tmp_path / "machine")
    directory.create()
    for path in (directory.rejoin_options, directory.former_config, directory.machine_key):
        path.touch()
    assert leave.run(Namespace(dir=directory.root, json=False)) == 0
    assert not directory.root.exists()
