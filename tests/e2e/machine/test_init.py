"""`smartgw init`, `backup` and `init --restore` with real servers."""

import contextlib
import os
import shutil
import signal
import socket
import ssl
from pathlib import Path

import pytest

from smartgw_hosts import keyfile
from tests.support.apps.installed_shop import serves_shop, tunnel_host
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT


def _succeeds(result: tuple[int, str, str]) -> str:
    code, output, errors = result
    assert code == 0, output + errors
    return output


def _back_up(machine: InstalledMachine, path: Path) -> None:
    wait_until(lambda: all("backup" in dict(each.progress) for each in machine.membership.machines))
    assert "you need only the backup key" in _succeeds(machine.run("backup", "create", str(path)))


@pytest.mark.smoke
def test_init_can_be_repeated_but_not_changed(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        result = machine.init("--email", "ops@example.com")
        assert result["dns_records"] == [
            {"name": f"*.{DOMAIN}", "type": "A", "value": "127.0.0.1", "exists": False}
        ]
        assert result["firewall"]["clients and hosts"] == [machine.ports.http, machine.ports.https]
        config = machine.directory.config.read_text()
        backup_key = Path(result["backup_key"]).read_text()

        output = _succeeds(machine.run("init", "--domain", DOMAIN, "--id", machine.id))
        assert f"*.{DOMAIN}.  A  127.0.0.1" in output
        assert f"smartgw invite gateway --dir {machine.directory.root}\n" in output
        assert f"smartgw certs root --dir {machine.directory.root} > root.pem\n" in output
        assert backup_key.strip() not in output

        code, _, errors = machine.run("init", "--domain", DOMAIN, "--workers", "2")
        assert code == 1
        assert "already set up with --workers 1" in errors
        assert machine.directory.config.read_text() == config
        assert machine.directory.backup_key.read_text() == backup_key


def _dashboard_status(machine: InstalledMachine) -> int:
    """Request the public dashboard, trusting only the built-in CA. Return 0 if TLS fails."""
    hostname = f"api.{DOMAIN}"
    context = ssl.create_default_context(cadata=machine.run("certs", "root")[1] or None)
    with (
        contextlib.suppress(OSError),
        socket.create_connection((machine.address, machine.ports.https), WAIT_TIMEOUT) as plain,
        context.wrap_socket(plain, server_hostname=hostname) as connection,
    ):
        connection.sendall(f"GET / HTTP/1.1\r\nHost: {hostname}\r\n\r\n".encode())
        return int(connection.recv(12).split()[1])
    return 0


@pytest.mark.slow
def test_joining_machines_inherit_the_public_dashboard(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path, "one") as first, InstalledMachine(tmp_path, "two") as second:
        url = first.init("--dashboard")["dashboard"]
        assert url == f"https://api.{DOMAIN}:{first.ports.https}/"
        wait_until(lambda: _dashboard_status(first) == 200)
        second.set_up("join", first.invite())
        wait_until(lambda: _dashboard_status(second) == 200)


@pytest.mark.slow
def test_a_setting_enables_the_public_dashboard(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        assert machine.init()["dashboard"] is None
        wait_until(lambda: _dashboard_status(machine) == 404)
        assert machine.run("config", "set", "dashboard.public=true")[0] == 0
        wait_until(lambda: _dashboard_status(machine) == 200)


def test_a_backup_and_its_key_rebuild_the_installation(tmp_path: Path) -> None:
    backup = tmp_path / "monday.backup"
    key = tmp_path / "backup.key"
    with InstalledMachine(tmp_path, "old") as old, InstalledMachine(tmp_path, "new") as new:
        old.init("--cluster", "east")
        old.directory.backup_key.rename(key)
        with tunnel_host(old, tmp_path / "host.seed"):
            wait_until(lambda: serves_shop(old))
            wait_until(lambda: _issued(old))
            _back_up(old, backup)
            encryption_key = old.directory.encryption_key.read_text()
            old.stop(signal.SIGKILL)
            shutil.rmtree(old.directory.root)

            keyfile.generate(tmp_path / "wrong.key")
            restore = ["init", "--restore", str(backup), "--backup-key"]
            assert "is not the backup key" in new.run(*restore, str(tmp_path / "wrong.key"))[2]
            assert not new.directory.root.exists()

            new.ports = old.ports
            new.api = old.api
            result = new.set_up(*restore, str(key))
            assert result["cluster"] == "east"
            assert "host" in {credential["kind"] for credential in result["revived"]}
            wait_until(lambda: serves_shop(new))
        assert new.directory.encryption_key.read_text() == encryption_key
        assert _machines(new) == ["new"]

        # Repeating the command must not go back to the backup.
        new.api.put("/api/v3/apps/blog", {})
        _succeeds(new.run(*restore, str(key)))
        assert new.api.request("GET", "/api/v3/apps/blog").status == 200

        # A plain restore does, but the machine in the backup stays gone.
        _succeeds(new.run("backup", "restore", "--force", str(backup)))
        wait_until(lambda: new.api.request("GET", "/api/v3/apps/blog").status == 404)
        assert _machines(new) == ["new"]

        # The same holds if NATS and the gateway have both lost their data.
        _back_up(new, tmp_path / "tuesday.backup")
        _succeeds(run("backup", "verify", f"{tmp_path}/tuesday.backup", f"--backup-key={key}"))
        new.stop()
        shutil.rmtree(new.directory.data)
        new.directory.create()
        new.start()
        _succeeds(new.run("backup", "restore", str(backup)))
        wait_until(lambda: run("apps", "show", "shop", "--dir", str(new.directory.root))[0] == 0)
        assert _machines(new) == ["new"]


@pytest.mark.slow
def test_another_cluster_comes_back_with_its_key(tmp_path: Path) -> None:
    backup = tmp_path / "monday.backup"
    with contextlib.ExitStack() as stack:
        east, west, new_east, new_west = (
            stack.enter_context(InstalledMachine(tmp_path, f"gw-{number}")) for number in range(4)
        )
        east.init("--cluster", "east")
        west.set_up("join", east.invite(), "--cluster", "west")
        wait_until(lambda: len(east.membership.active) == 2)
        _back_up(east, backup)
        keys = {cluster.id: cluster.keys for cluster in east.membership.clusters}
        east.stop(signal.SIGKILL)
        west.stop(signal.SIGKILL)

        key = str(east.directory.backup_key)
        new_east.set_up("init", "--restore", str(backup), "--backup-key", key)
        assert new_east.process is not None
        assert "--cluster west --rebalance" in new_east.process.errors
        new_west.set_up("join", new_east.invite(), "--cluster", "west", "--rebalance")
        assert {cluster.id: cluster.keys for cluster in new_west.membership.clusters} == keys
        assert new_west.directory.cluster_key.read_text() == west.directory.cluster_key.read_text()
        wait_until(lambda: not new_east.directory.restored_cluster_key("west").exists())


@pytest.mark.slow
def test_no_setting_is_missing_during_a_restore(tmp_path: Path) -> None:
    backup = tmp_path / "monday.backup"
    with InstalledMachine(tmp_path, "old") as old:
        old.init()
        _back_up(old, backup)
    with InstalledMachine(tmp_path, "new") as new:
        new.set_up("init", "--restore", str(backup), "--backup-key", str(old.directory.backup_key))
        log = (new.directory.root / "logs/gateway.log").read_text()
        for false_alarm in ("setting_missing", "bucket_lost", "run it again"):
            assert false_alarm not in log
        assert not new.directory.restore_pending.exists()

        assert new.run("config", "unset", "acme.directories")[0] == 0
        wait_until(lambda: "setting_missing" in str(new.api.get("/api/v3/problems")))


@pytest.mark.slow
def test_an_interrupted_restore_does_not_hide_a_missing_setting(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        machine.directory.restore_pending.touch()
        os.utime(machine.directory.restore_pending, (0, 0))

        assert machine.run("config", "unset", "acme.directories")[0] == 0
        wait_until(lambda: "setting_missing" in str(machine.api.get("/api/v3/problems")))


@pytest.mark.slow
def test_hosts_wait_until_backup_restore_completes_an_interrupted_restore(tmp_path: Path) -> None:
    backup = tmp_path / "monday.backup"
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        marker = machine.directory.restore_pending
        marker.touch()
        with tunnel_host(machine, tmp_path / "host.seed"):
            log = machine.directory.root / "logs/gateway.log"
            wait_until(lambda: "enrollments have not been loaded yet" in log.read_text())
            _back_up(machine, backup)
            _succeeds(machine.run("backup", "restore", "--dry-run", str(backup)))
            assert marker.exists()
            _succeeds(machine.run("backup", "restore", "--force", str(backup)))
            assert not marker.exists()
            wait_until(lambda: serves_shop(machine))


def _issued(machine: InstalledMachine) -> bool:
    certificates = machine.api.get("/api/v3/certificates")["certificates"]
    return any(entry["state"] not in ("missing", "ordering") for entry in certificates)


def _machines(machine: InstalledMachine) -> list[str]:
    return [entry["id"] for entry in machine.api.get("/api/v3/membership")["machines"]]


@pytest.mark.slow
def test_a_default_installation_takes_its_memory_limit_from_the_machine(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "from smartgw.base.os import resources\nresources.memory = lambda: 512 << 20\n"
    )
    with InstalledMachine(tmp_path, env={"PYTHONPATH": str(tmp_path)}) as machine:
        process = machine.spawn("init", "--domain", DOMAIN, *machine.options, "--json")
        assert process.stdout.readline(), process.errors
        limit = machine.api.get("/api/v3/status")["memory_limit"]
        assert (limit["total"], limit["source"]) == (352 << 20, "machine")
        _, output, _ = machine.run("status", "--gateways")
        assert "limit 352 MiB, from the machine's memory" in output


@pytest.mark.slow
def test_workers_follow_a_resized_machine(tmp_path: Path) -> None:
    def set_cores(count: int) -> None:
        # A patch in the process of `init` would be lost when it executes the supervisor.
        (tmp_path / "sitecustomize.py").write_text(
            "from smartgw.base.os import resources\n"
            f"resources.cores = lambda: {count}\n"
            "resources.memory = lambda: 8 << 30\n"
        )

    with InstalledMachine(tmp_path, env={"PYTHONPATH": str(tmp_path)}) as machine:
        set_cores(3)
        process = machine.spawn("init", "--domain", DOMAIN, *machine.options, "--json")
        assert process.stdout.readline(), process.errors
        assert len(machine.api.get("/api/v3/status")["workers"]) == 2

        machine.stop()
        set_cores(1)
        machine.start()
        wait_until(lambda: machine.run("apps", "list")[0] == 0)
        assert len(machine.api.get("/api/v3/status")["workers"]) == 1
