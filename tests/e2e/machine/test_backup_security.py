"""Who can read and write an installation's backups, and what a restore revives."""

import json
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from smartgw.base.encryption import Encryptor
from smartgw.features.changes.backup.archive import read_backup
from smartgw.features.gateways.local.backup_key import BackupKey, Recipient
from smartgw.features.gateways.records import INSTALLATIONS
from smartgw.features.gateways.rotation.backup_signer import signer_seed_of
from smartgw.features.kinds import load_kinds
from smartgw.machine.init import recovery
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.identity import Identity
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine
from tests.support.processes.programs import run
from tests.support.state.backup_files import write_backup


@pytest.fixture(scope="module")
def key(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("safe") / "backup.key"


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory, key: Path) -> Iterator[InstalledMachine]:
    load_kinds()
    with InstalledMachine(tmp_path_factory.mktemp("backup")) as machine:
        machine.init()
        machine.directory.backup_key.rename(key)
        yield machine


def _succeeds(result: tuple[int, str, str]) -> str:
    assert result[0] == 0, result
    return result[1]


def _is_refused(result: tuple[int, str, str]) -> bool:
    return result[:2] == (1, "") and "cannot authenticate" in result[2]


def _verify(file: Path, key: Path) -> tuple[int, str, str]:
    return run("backup", "verify", str(file), f"--backup-key={key}")


def test_a_backup_cannot_be_verified_or_forged_without_a_secret_key(
    machine: InstalledMachine, key: Path, tmp_path: Path
) -> None:
    file = tmp_path / "nightly.backup"
    elsewhere = tmp_path / "elsewhere"
    _succeeds(machine.run("backup", "create", str(file)))
    assert _is_refused(run("backup", "verify", str(file), f"--dir={elsewhere}"))
    assert "Verified" in _succeeds(_verify(file, key))

    backup = read_backup(file, BackupKey(key))
    assert next(backup.records_of(INSTALLATIONS)).backup_signer is None
    forger = Identity.from_seed(bytes(32))
    write_backup(file, backup, Encryptor([forger]), Recipient(BackupKey(key).public, forger))
    assert _is_refused(_verify(file, key))
    assert _is_refused(machine.run("backup", "restore", "--force", str(file)))
    restore = ("init", f"--restore={file}", f"--backup-key={key}", "--foreground")
    assert _is_refused(run(*restore, f"--dir={elsewhere}"))
    assert not elsewhere.exists()


def test_a_restore_revives_a_credential_only_on_request(
    machine: InstalledMachine, tmp_path: Path
) -> None:
    file = str(tmp_path / "backup")
    api = machine.api
    for name in ("kept", "replaced", "revoked"):
        api.post("/api/v3/tokens", {"name": name, "permissions": ["read"]})
    key_id = api.post("/api/v3/keys", {"apps": ["shop"]})["id"]
    _succeeds(machine.run("backup", "create", file))
    for path in ("tokens/replaced", "tokens/revoked", f"keys/{key_id}"):
        api.delete(f"/api/v3/{path}")
    api.post("/api/v3/tokens", {"name": "replaced", "permissions": ["read"]})

    preview = _succeeds(machine.run("backup", "restore", "--dry-run", file))
    assert "  API token revoked stays revoked\n    To reopen: smartgw backup restore " in preview
    report = json.loads(_succeeds(machine.run("backup", "restore", "--force", "--json", file)))
    assert report["revived"] == []
    commands = {item["record"]: item["reopen"] for item in report["kept_closed"]}
    assert set(commands) == {f"keys/{key_id}", "api_tokens/replaced", "api_tokens/revoked"}
    reopen = shlex.split(commands["api_tokens/revoked"])[1:]
    report = json.loads(_succeeds(machine.run(*reopen, "--json")))
    assert report["revived"] == [{"kind": "API token", "id": "revoked"}]
    # The gateway rejects writes until it has switched to the restored state.
    wait_until(lambda: api.request("DELETE", "/api/v3/tokens/revoked").status < 300)


def test_a_former_customers_token_is_not_reopened_for_their_namesake_unasked(
    machine: InstalledMachine, tmp_path: Path
) -> None:
    file = str(tmp_path / "backup")
    _succeeds(machine.run("tenants", "create", "initech"))
    machine.api.post("/api/v3/tokens", {"name": "initech", "tenant": "initech"})
    _succeeds(machine.run("backup", "create", file))
    _succeeds(machine.run("tenants", "delete", "initech"))
    preview = ("backup", "restore", "--dry-run", "--json", file)
    assert "in use again" not in _succeeds(machine.run(*preview))
    _succeeds(machine.run("tenants", "create", "initech", "--force"))

    wait_until(lambda: "in use again" in _succeeds(machine.run(*preview)), timeout=60)
    (kept,) = json.loads(_succeeds(machine.run(*preview)))["kept_closed"]
    assert "tenant initech was deleted after the backup" in kept["message"]
    reopen = shlex.split(kept["reopen"])[1:]
    code, _, errors = machine.run(*reopen)
    assert (code, "the same customer, pass --force" in errors) == (1, True)
    assert "initech" not in str(machine.api.get("/api/v3/tokens"))
    report = json.loads(_succeeds(machine.run(*reopen, "--force", "--json")))
    assert report["revived"] == [{"kind": "API token", "id": "initech"}]
    # The gateway rejects writes until it has switched to the restored state.
    wait_until(lambda: machine.api.request("DELETE", "/api/v3/tokens/initech").status < 300)


def test_a_restore_keeps_the_zones_that_the_backup_lacks(
    machine: InstalledMachine, tmp_path: Path
) -> None:
    file = str(tmp_path / "backup")
    api = machine.api
    zone = "/api/v3/dns/zones/later.example."
    _succeeds(machine.run("backup", "create", file))
    api.put("/api/v3/apps/later", {})
    api.put(zone, {"nameservers": ["ns.example.com."]})
    serial = api.get(zone)["serial"]
    _succeeds(machine.run("backup", "restore", "--force", file))
    wait_until(lambda: api.request("GET", "/api/v3/apps/later").status == 404)
    assert api.get(zone)["serial"] == serial


def test_a_restore_says_what_it_keeps_closed_and_removes(
    machine: InstalledMachine, tmp_path: Path
) -> None:
    file = str(tmp_path / "backup")
    api = machine.api
    changes: dict[str, dict[str, object]] = {
        "apps/vault": {"callers": ["keys"]},
        "apps/sold": {"tenant": "acme"},
        "apps/spam": {"state": "suspended"},
        "tenants/acme": {"suspended": True},
    }
    for path in (*changes, "apps/wiki"):
        api.put(f"/api/v3/{path}", {})
    _succeeds(machine.run("backup", "create", file))
    for path, body in changes.items():
        api.put(f"/api/v3/{path}?force=true", body)
    api.put("/api/v3/apps/newer", {})
    api.put("/api/v3/apps/wiki/rules", {"plugins": [{"ip_filter": {"allow": ["10.0.0.0/8"]}}]})

    code, _, errors = machine.run("backup", "restore", file)
    assert code == 1
    assert "warning: app newer is deleted\n" in errors
    report = json.loads(_succeeds(machine.run("backup", "restore", "--dry-run", "--json", file)))
    assert {warning["record"]: warning["code"] for warning in report["warnings"]} == {
        "apps/newer": "removed",
    }
    kept = {item["record"] for item in report["kept_closed"]}
    assert kept == {"apps/vault", "apps/spam", "apps/sold", "apps/wiki", "tenants/acme"}


def test_a_restore_keeps_changed_passwords(machine: InstalledMachine, tmp_path: Path) -> None:
    file = str(tmp_path / "backup")
    kept, leaked, changed = (hash_password(word, bytes(16)) for word in (b"a", b"b", b"c"))

    def set_passwords(hashed: str) -> None:
        machine.api.put("/api/v3/secrets/bo", {"value": hashed})
        users = {"anna": hashed, "bo": "secret:bo", "cy": kept}
        machine.api.put("/api/v3/policies/staff", {"plugins": [{"basic_auth": {"users": users}}]})

    set_passwords(leaked)
    _succeeds(machine.run("backup", "create", file))
    set_passwords(changed)
    report = json.loads(_succeeds(machine.run("backup", "restore", "--json", file)))
    records = [item["record"] for item in report["kept_closed"]]
    assert records == ["policies/staff", "secrets/default/bo"]
    reopen = (f"--reopen={record}" for record in records)
    code, _, errors = machine.run("backup", "restore", *reopen, file)
    assert code == 0
    assert "warning: the earlier password of anna works again in policy staff\n" in errors
    assert "warning: an earlier password of bo may work again in policy staff, because" in errors


@pytest.mark.slow
def test_rotations_end_a_removed_machines_access_to_backups(tmp_path: Path) -> None:
    load_kinds()
    old, new, forged = (tmp_path / name for name in ("old", "new", "forged"))
    with InstalledMachine(tmp_path) as machine, InstalledMachine(tmp_path, "gw-2") as second:
        machine.init()
        key = machine.directory.backup_key.rename(tmp_path / "backup.key")
        second.set_up("join", machine.invite())
        _succeeds(second.run("backup", "create", str(old)))
        stolen_key = Path(shutil.copy(second.directory.encryption_key, tmp_path))
        stolen = Encryptor([keyfile.load(stolen_key)])
        signer = Identity.from_seed(signer_seed_of(second.membership.installation, stolen))
        second.stop()
        _succeeds(machine.run("gateways", "remove", second.id, "--force"))
        wait_until(lambda: machine.membership.rotations and not machine.membership.rotating, 300)

        _succeeds(machine.run("backup", "create", str(new)))
        _succeeds(_verify(new, key))
        assert _is_refused(_verify(new, stolen_key))
        assert _is_refused(machine.run("backup", "verify", str(old)))

        new_key = tmp_path / "new.key"
        _succeeds(machine.run("gateways", "rotate", "backup-key", f"--key-file={new_key}"))
        _succeeds(machine.run("backup", "create", str(new)))
        assert recovery.read(new, new_key).secrets
        assert _is_refused(_verify(new, key))
        recipient = Recipient(BackupKey(new_key).public, signer)
        write_backup(forged, read_backup(old, BackupKey(key)), stolen, recipient)
        assert _is_refused(_verify(forged, new_key))
        assert _is_refused(machine.run("backup", "restore", "--force", str(forged)))
