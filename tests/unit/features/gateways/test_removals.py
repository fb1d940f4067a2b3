"""Which removal notices stop a machine."""

from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.features.gateways.local import removals
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.keys import generate_keys
from smartgw.features.gateways.records import Installation, Machine
from smartgw.machine.supervisor.sync import departed
from tests.unit.machine.test_sync import INSTALLATION, LOCAL, OTHER, SAVED, members


class Site:
    """The machines a, b and c as a sees them, and the stranger x."""

    def __init__(self, folder: Path) -> None:
        self._directories = {name: MachineDirectory(folder / name) for name in "abcx"}
        self.machines: dict[str, Machine] = {}
        for name, directory in self._directories.items():
            directory.create()
            self.machines[name] = replace(LOCAL, id=name, keys=generate_keys(directory))

    def sign(
        self, signer: str, removed: str, installation: Installation = INSTALLATION
    ) -> dict[str, str]:
        directory = self._directories[signer]
        removals.sign_notices(directory, installation, (self.machines[name] for name in removed))
        return removals.load_notices(directory)

    def witness(self, **responses: removals.Notices) -> str | None:
        membership = members(*(self.machines[name] for name in "abc"), revision=1)
        witness = removals.find_witness(membership, self.machines["a"], responses)
        return None if witness is None else witness.id


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.mark.parametrize(
    ("by_b", "by_c", "witness"),
    [
        pytest.param("", "", None, id="nobody was removed"),
        pytest.param("c", "", None, id="another machine was removed"),
        pytest.param("", "ab", "c", id="a survivor outweighs an outdated majority"),
        pytest.param("ac", "b", None, id="the signer was removed while this machine was down"),
        pytest.param("ac", "ab", "b", id="both sides of a split removed this machine"),
    ],
)
def test_witness(site: Site, by_b: str, by_c: str, witness: str | None) -> None:
    assert site.witness(b=site.sign("b", by_b), c=site.sign("c", by_c)) == witness


def test_forged_notices_neither_stop_a_machine_nor_keep_it_running(site: Site) -> None:
    forged = site.sign("x", "ab")
    (for_another_machine,) = site.sign("b", "c").values()
    assert site.witness(b=forged, x=forged) is None
    for signature in (for_another_machine, "", "é!"):
        assert site.witness(b=dict.fromkeys(forged, signature)) is None
    assert site.witness(b=site.sign("b", "a", replace(INSTALLATION, id="two"))) is None
    assert site.witness(b=site.sign("b", "a"), c=forged) == "b"


def test_a_removed_machine_cannot_retaliate(site: Site) -> None:
    site.machines["b"] = replace(site.machines["b"], state="removed")
    assert site.witness(b=site.sign("b", "a")) is None


def test_a_notice_does_not_apply_after_joining_again(site: Site) -> None:
    notices = site.sign("b", "a")
    site.machines["a"] = replace(site.machines["a"], joined_at=9.0)
    assert site.witness(b=notices) is None


def test_only_the_newest_notices_are_kept(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removals, "MAX_NOTICES", 2)
    notices = site.sign("b", "xca")
    assert (len(notices), site.witness(b=notices)) == (2, "b")


def test_an_outdated_copy_is_no_evidence_of_a_removal() -> None:
    alone = members(LOCAL, revision=5)
    assert departed(SAVED, alone, state_revision=9) == []
    assert departed(SAVED, alone, state_revision=11) == [OTHER]
    rejoined = members(LOCAL, replace(OTHER, joined_at=9.0), revision=12)
    assert departed(SAVED, rejoined, state_revision=12) == [OTHER]
