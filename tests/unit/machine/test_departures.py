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


def test_a_takeover_prints_its_result_first_and_can_be_repeated(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def take_over(_args: Namespace, _membership: object, removal: remove._Removal) -> None:
        removal.effects = {"apps": [{"app_id": "shop", "next_owner": "west"}]}

    memberships = [members(machine("a"), machine("b")), members(machine("a"))]
    monkeypatch.setattr(remove, "fetch_membership", Mock(side_effect=memberships))
    monkeypatch.setattr(remove, "connect", Mock())
    monkeypatch.setattr(remove, "wait_for_machine", Mock())
    monkeypatch.setattr(remove, "_remove", take_over)
    args = Namespace(machines=["b"], json=False)
    assert remove.run(args) == 0
    assert capsys.readouterr().out.startswith('\nNow owned by west: shop\n\n"b" was removed')
    assert remove.run(args) == 0
    assert '"b" has already been removed' in capsys.readouterr().out


def test_leaving_forgets_an_unfinished_return(tmp_path: Path) -> None:
    directory = MachineDirectory(tmp_path / "machine")
    directory.create()
    for path in (directory.rejoin_options, directory.former_config, directory.machine_key):
        path.touch()
    assert leave.run(Namespace(dir=directory.root, json=False)) == 0
    assert not directory.root.exists()
