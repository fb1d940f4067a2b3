"""A gateway keeps its audit log by age, apart from its other messages."""

import json
from pathlib import Path

import pytest

from smartgw.control.api.audit import Audit
from tests.support.in_process.gateway import in_process_gateway
from tests.support.state.state_stores import until


def actions_in(folder: Path) -> list[str]:
    files = sorted(folder.glob("*.jsonl"))
    return [json.loads(line)["action"] for file in files for line in file.read_text().splitlines()]


async def test_by_default_changes_and_sign_ins_are_kept_in_their_own_files(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    changes, sign_ins = tmp_path / "audit/changes", tmp_path / "audit/sign-ins"
    changes.mkdir(parents=True)
    (changes / "2001-01-01.jsonl").write_text('{"action":"expired"}\n')
    state = {"dir": str(tmp_path)}
    async with in_process_gateway({}, log={"access": "off"}, state=state) as gateway:
        audit = gateway.core.audit
        await gateway.ok("PUT apps/shop", {})
        audit.event("app.sign_in_failure", {})
        await until(lambda: actions_in(sign_ins))
    assert actions_in(sign_ins) == ["app.sign_in_failure"]
    assert "app.create" in actions_in(changes)
    assert {"expired", "app.sign_in_failure"}.isdisjoint(actions_in(changes))
    assert audit.lost == 0
    assert '"action":"app.create"' in capfd.readouterr().err


async def test_a_path_is_the_only_destination(tmp_path: Path) -> None:
    audit = Audit(str(tmp_path / "own.jsonl"), "g1", "east", folder=tmp_path / "audit")
    audit.event("machine.join", {})
    await until(lambda: audit.written)
    audit.close()
    assert actions_in(tmp_path) == ["machine.join"]
    assert not (tmp_path / "audit").exists()


async def test_an_unwritable_folder_is_reported_and_the_output_still_has_the_line(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "audit").touch()
    audit = Audit("stderr", "g1", "east", folder=tmp_path / "audit")
    audit.event("machine.join", {})
    await until(lambda: audit.lost)
    audit.close()
    assert '"action":"machine.join"' in capfd.readouterr().err
    assert f"{tmp_path}/audit/changes: Not a directory" in caplog.text
