"""`smartgw run` and `smartgw upgrade` with real servers."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import threading
import time
import venv
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from smartgw.base.os.programs import find_nats_server
from smartgw.features.gateways.local.status import SupervisorStatus, read_status
from smartgw.machine.supervisor import systemd
from smartgw.machine.supervisor.start import wait_until_ready
from tests.support.apps.installed_shop import serves_shop, tunnel_host
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import InstalledMachine, patch_at_startup
from tests.support.processes.programs import SMARTGW, Program
from tests.support.processes.servers import WAIT_TIMEOUT, alive, command, free_port


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[InstalledMachine]:
    with InstalledMachine(tmp_path_factory.mktemp("run")) as machine:
        machine.init()
        yield machine


def _status(machine: InstalledMachine) -> SupervisorStatus:
    return read_status(machine.directory) or SupervisorStatus()


def _children(machine: InstalledMachine, containing: str = "") -> list[int]:
    pid = _status(machine).pid
    children = map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    return [child for child in children if containing in command(child) and alive(child)]


def _gateway(machine: InstalledMachine) -> int:
    """Return the pid of the gateway that is serving, or 0."""
    with contextlib.suppress(FileNotFoundError):
        return int(
            json.loads((machine.directory.data / "gateway/operator.json").read_text())["pid"]
        )
    return 0


def _failures(machine: InstalledMachine) -> str:
    problems = machine.api.get("/api/v3/problems")["problems"]
    current = (item for item in problems if item["resolved_at"] is None)
    return " ".join(item["message"] for item in current if item["id"] == "process_failing")


def _environment(folder: Path, startup: str = "") -> str:
    """Create an environment with this code and its own nats-server. Return its interpreter.

    Args:
        startup: Code that each of its interpreters runs first.
    """
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", vars={"base": str(folder)}))
    ours = sysconfig.get_path("purelib")
    (packages / "ours.pth").write_text(f"import site; site.addsitedir({ours!r})\nimport startup\n")
    (packages / "startup.py").write_text(f"import os, sys\n{startup}\n")
    with open(shutil.copy(str(find_nats_server()), folder / "bin/nats-server"), "ab") as server:
        server.write(b"another version")
    return str(folder / "bin/python")


def _upgrade(machine: InstalledMachine, python: str) -> subprocess.CompletedProcess[str]:
    arguments = [python, "-m", "smartgw", "upgrade", "--dir", str(machine.directory.root)]
    return subprocess.run(arguments, capture_output=True, text=True, check=False)


@contextlib.contextmanager
def _without_failed_requests(machine: InstalledMachine) -> Iterator[None]:
    wait_until(lambda: serves_shop(machine))
    outcomes: Counter[bool] = Counter()
    done = threading.Event()

    def send() -> None:
        while not done.wait(0.02):
            outcomes[serves_shop(machine)] += 1

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    assert set(outcomes) == {True}, outcomes


def test_the_supervisor_does_not_load_the_gateways_libraries(machine: InstalledMachine) -> None:
    """This supervisor began as `smartgw init`, which loads all of them."""
    supervisor = Path(f"/proc/{_status(machine).pid}/maps").read_text()
    gateway = Path(f"/proc/{_gateway(machine)}/maps").read_text()
    for library in ("/aiohttp/", "/ngh2/"):
        assert library in gateway
        assert library not in supervisor


@pytest.mark.slow
def test_a_failure_at_the_end_of_init_stops_the_machine(tmp_path: Path) -> None:
    code = (
        "from smartgw.__main__ import main\n"
        "from smartgw.client.errors import CommandError\n"
        "from smartgw.machine.init import shared_settings\n"
        "def fail(*args, **options): raise CommandError('injected failure')\n"
        "shared_settings.apply_changes = fail\n"
        "raise SystemExit(main())\n"
    )
    with InstalledMachine(tmp_path) as machine:
        init = [sys.executable, "-c", code, "init", "--domain", "apps.test", *machine.options]
        result = subprocess.run(init, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 1
    assert "smartgw init: injected failure" in result.stderr


@pytest.mark.slow
def test_no_setting_is_missing_until_init_has_stored_the_settings(tmp_path: Path) -> None:
    # On a busy machine, the gateway checks itself several times before it gets its first records.
    patch_at_startup(
        tmp_path,
        "import time\n"
        "from smartgw.machine.supervisor import sync\n"
        "read = sync.read_initial_settings\n"
        "sync.read_initial_settings = lambda directory: time.sleep(4) or read(directory)\n",
    )
    with InstalledMachine(tmp_path, env={"PYTHONPATH": str(tmp_path)}) as machine:

        def missing_settings() -> list[str]:
            problems = machine.api.get("/api/v3/problems")["problems"]
            return [item["message"] for item in problems if item["id"] == "setting_missing"]

        machine.init()
        assert missing_settings() == []
        assert "setting_missing" not in (machine.directory.root / "logs/gateway.log").read_text()

        code, _, errors = machine.run("config", "unset", "acme.directories")
        assert code == 0, errors
        wait_until(missing_settings)
        assert "acme.directories" in missing_settings()[0]


def test_an_upgrade_that_would_not_fit_changes_nothing(machine: InstalledMachine) -> None:
    code = (
        "from smartgw.__main__ import main\n"
        "from smartgw.base.os import resources\n"
        "resources.available_memory = lambda *_: 50 << 20\n"
        "raise SystemExit(main())\n"
    )
    before = _gateway(machine), _status(machine).upgrade
    upgrade = [sys.executable, "-c", code, "upgrade", "--dir", str(machine.directory.root)]
    result = subprocess.run(upgrade, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 1
    assert "only 50 MiB are available" in result.stderr
    assert not machine.directory.upgrade_request.exists()
    assert (_gateway(machine), _status(machine).upgrade) == before


def test_a_second_supervisor_is_refused(machine: InstalledMachine) -> None:
    code, _, errors = machine.run("run")
    assert (code, "already running" in errors) == (1, True)
    assert _status(machine).ready


def test_commands_find_the_machine_without_a_shared_tmp(
    machine: InstalledMachine, tmp_path: Path
) -> None:
    env = {**os.environ, "SMARTGW_DIR": str(machine.directory.root), "TMPDIR": str(tmp_path)}
    program = Program([*SMARTGW, "gateways"], env=env)
    output, errors = program.communicate()
    assert machine.id in output, errors


def test_sighup_reloads_the_gateway(machine: InstalledMachine) -> None:
    os.kill(_status(machine).pid, signal.SIGHUP)
    wait_until(lambda: "configuration reloaded" in machine.directory.log("gateway").read_text())


def test_the_check_rejects_an_invalid_file(machine: InstalledMachine) -> None:
    config = machine.directory.config
    original = config.read_text()
    config.write_text(f"oops = 1\n{original}")
    try:
        code, _, errors = machine.run("run", "--check")
    finally:
        config.write_text(original)
    assert (code, "oops" in errors) == (1, True)


def test_advice_names_the_process_that_runs_the_machine(machine: InstalledMachine) -> None:
    def advice() -> str:
        problems = machine.api.get("/api/v3/problems")["problems"]
        current = (item for item in problems if item["resolved_at"] is None)
        return "".join(item["next_step"] for item in current if item["id"] == "config_rejected")

    config = machine.directory.config
    original = config.read_text()
    config.write_text(f"unknown = 1\n{original}")
    try:
        os.kill(_status(machine).pid, signal.SIGHUP)
        wait_until(advice)
        assert advice().endswith(f"kill -HUP {_status(machine).pid}")
    finally:
        config.write_text(original)
    os.kill(_status(machine).pid, signal.SIGHUP)
    wait_until(lambda: not advice())


def test_a_failed_upgrade_quotes_the_bind_error(machine: InstalledMachine) -> None:
    config = machine.directory.config
    original = config.read_text()
    port = free_port()
    with socket.create_server(("127.0.0.53", port)):
        config.write_text(original.replace('"]\nhttps =', f'", "0.0.0.0:{port}"]\nhttps ='))
        try:
            code, _, errors = machine.run("upgrade")
        finally:
            config.write_text(original)
    assert code == 1
    assert f"cannot listen on 0.0.0.0:{port}: Address already in use" in errors
    assert "change listen.http" in errors


def test_a_failing_task_is_reported_and_stops_nothing(machine: InstalledMachine) -> None:
    """The membership cannot be saved, but NATS is still restarted and progress continues."""
    gateway = _gateway(machine)
    obstacle = machine.directory.managed / "membership.json.new"
    wait_until(lambda: "backup" in dict(machine.membership.machines[0].progress))
    obstacle.mkdir()
    machine.api.put("/api/v3/membership/progress", {"version": "0", "progress": {}})
    wait_until(lambda: "membership.json.new" in _failures(machine))
    (nats,) = _children(machine, "nats-server")
    os.kill(nats, signal.SIGKILL)
    wait_until(lambda: _children(machine, "nats-server") not in ([], [nats]))
    obstacle.rmdir()
    wait_until(lambda: not _failures(machine))
    wait_until(lambda: machine.api.get("/api/v3/membership")["machines"][0]["version"] != "0")
    assert _gateway(machine) == gateway


def test_a_killed_supervisor_leaves_nothing_behind(machine: InstalledMachine) -> None:
    """The next supervisor starts, and stops the gateway before NATS."""
    children = _children(machine)
    machine.stop(signal.SIGKILL)
    wait_until(lambda: not any(map(alive, children)))
    assert "this machine is not running" in machine.run("status")[2]
    machine.start()
    wait_until_ready(machine.directory)

    supervisor = machine.process
    assert supervisor is not None
    gateway = _gateway(machine)
    (nats,) = _children(machine, "nats-server")
    os.kill(gateway, signal.SIGSTOP)  # stands for a long drain
    supervisor.terminate()
    wait_until(lambda: "shutting down" in supervisor.errors)
    time.sleep(0.5)
    assert alive(nats)
    os.kill(gateway, signal.SIGCONT)
    assert supervisor.wait() == 0
    assert not alive(nats)
    machine.stop()


@pytest.mark.slow
def test_a_machine_whose_record_disappears_stays_stopped(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        children = _children(machine)
        membership = machine.membership
        namesake = replace(membership.machines[0], joined_at=time.time())
        machine.api.put("/api/v3/membership", replace(membership, machines=(namesake,)).to_json())
        wait_until(lambda: read_status(machine.directory) is None)
        assert not any(map(alive, children))
        code, _, errors = machine.run("run")
        assert (code, "has left" in errors) == (systemd.LEFT_EXIT_CODE, True)


@pytest.mark.slow
def test_a_machine_does_not_fill_an_empty_bucket(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        machine.stop()
        shutil.rmtree(machine.directory.data / "gateway")
        for store in machine.directory.data.glob("nats/store-*/*"):
            shutil.rmtree(store)
        machine.start()
        wait_until(lambda: "smartgw backup restore" in _status(machine).describe_errors())
        assert machine.api.request("GET", "/api/v3/membership").status == 404


@pytest.mark.slow
def test_a_machine_starts_while_the_others_are_down(tmp_path: Path) -> None:
    with (
        InstalledMachine(tmp_path) as first,
        InstalledMachine(tmp_path, "gw-2", address="127.0.0.2") as second,
    ):
        first.init()
        second.set_up("join", first.invite())
        with tunnel_host(first, tmp_path / "host.seed"):
            wait_until(lambda: serves_shop(first))
            second.stop(signal.SIGKILL)
            first.stop()
            first.start()
            wait_until(lambda: serves_shop(first), 120)
            assert not _status(first).ready
            second.start()
            wait_until_ready(first.directory)


@pytest.mark.slow
def test_the_gateway_is_restarted_and_reclaimed(tmp_path: Path) -> None:
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        crashed = _gateway(machine)
        os.kill(crashed, signal.SIGKILL)
        wait_until(lambda: _gateway(machine) not in (0, crashed))
        wait_until_ready(machine.directory)
        manual = Program([*SMARTGW, "serve", "--config", str(machine.directory.config)])
        _, errors = manual.communicate(120)
        assert "took over" in errors
        wait_until(lambda: _children(machine, " serve ") == [_gateway(machine)])


@pytest.mark.slow
def test_a_failed_upgrade_changes_nothing(tmp_path: Path) -> None:
    failing = {
        "new supervisor exited": "if 'run' in sys.orig_argv: os._exit(9)",
        "new gateway exited with code 9": "if 'serve' in sys.orig_argv: os._exit(9)",
        "not ready to take over": (
            "if 'serve' in sys.orig_argv:\n"
            "    from smartgw.control.readiness import ReadinessTracker\n"
            "    ReadinessTracker._pending = lambda self: ['a bug']"
        ),
    }
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        with tunnel_host(machine, tmp_path / "host.seed"), _without_failed_requests(machine):
            gateway = _gateway(machine)
            for number, (reason, startup) in enumerate(failing.items()):
                result = _upgrade(machine, _environment(tmp_path / f"bad{number}", startup))
                assert result.returncode == 1
                assert reason in " ".join(result.stderr.split())
                assert (_gateway(machine), _status(machine).python) == (gateway, sys.executable)


@pytest.mark.slow
def test_an_upgrade_fails_no_request(tmp_path: Path) -> None:
    """An upgrade to another environment, and then within the same one."""
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        with tunnel_host(machine, tmp_path / "host.seed"), _without_failed_requests(machine):
            before = _status(machine)
            nats = _children(machine, "nats-server")
            python = _environment(tmp_path / "new")
            result = _upgrade(machine, python)
            assert result.returncode == 0, result.stderr
            assert (_status(machine).pid, _status(machine).python) == (before.pid, python)
            assert command(_gateway(machine)).startswith(python)
            assert not any(map(alive, nats))
            nats = _children(machine, str(tmp_path / "new/bin/nats-server"))
            assert len(nats) == 1
            machine.api.put("/api/v3/apps/wiki", {})

            assert _upgrade(machine, python).returncode == 0
            assert _children(machine, "nats-server") == nats, "an unchanged server keeps running"
        children = _children(machine)
        machine.stop()
        assert not any(map(alive, children))


@pytest.mark.slow
def test_an_upgrade_goes_back_if_the_new_gateway_crashes(tmp_path: Path) -> None:
    crash = (
        "if 'serve' in sys.orig_argv:\n"
        "    import asyncio\n"
        "    from smartgw.control.handover import Handover\n"
        "    Handover.offer = lambda *_, **k: asyncio.get_running_loop().call_later(1, os._exit, 9)"
    )
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        result = _upgrade(machine, _environment(tmp_path / "bad", crash))
        assert "after taking over" in " ".join(result.stderr.split())
        wait_until(lambda: command(_gateway(machine)).startswith(sys.executable))
        wait_until_ready(machine.directory)


@pytest.mark.slow
@pytest.mark.needs("systemd-analyze", "gcc")
def test_the_build_is_handed_over_to_under_the_units_filter(tmp_path: Path) -> None:
    """The build itself is replaced with an empty directory, because it takes minutes."""
    python = _environment(
        tmp_path / "env",
        "from smartgw.base.build import compiler, native\n"
        "native.is_checkout = native.install = lambda: False\n"
        "compiler.build = lambda out, show: (out / f'priority-{os.nice(0)}').mkdir(parents=True)",
    )
    unit = tmp_path / systemd.UNIT
    with InstalledMachine(tmp_path) as machine:
        machine.init()
        machine.stop()
        unit.write_text(systemd.render_unit(machine.directory, python, []))
        filtered = [
            sys.executable,
            "-m",
            "tests.support.processes.syscall_filter",
            str(unit),
            python,
        ]
        arguments = ["-m", "smartgw", "run", "--dir", str(machine.directory.root)]
        supervisor = Program([*filtered, *arguments], env={**os.environ, "SMARTGW_NATIVE": ""})
        machine.process = supervisor
        wait_until_ready(machine.directory)
        first = _gateway(machine)
        wait_until(lambda: "now runs the compiled" in supervisor.errors, 120)
        assert list(machine.directory.data.glob("smartgw_native/*/priority-19"))
        assert _gateway(machine) != first
        environment = Path(f"/proc/{_gateway(machine)}/environ").read_text().split("\0")
        assert f"SMARTGW_NATIVE={machine.directory.data}" in environment
        logs = "".join(log.read_text() for log in machine.directory.logs.iterdir())
        assert "not permitted" not in logs + supervisor.errors


@pytest.mark.parametrize(
    ("variable", "script", "message"),
    [
        ("SMARTGW_NATS_SERVER", "echo nats-server: v2.9.10", "version 2.15 or later"),
        ("SMARTGW_VALKEY_SERVER", "echo Valkey server v=8.1.1 bits=64", "version 9.0 or later"),
        ("SMARTGW_NATS_SERVER", "echo hello", "is not a NATS or Valkey server"),
    ],
)
def test_an_unsuitable_server_is_rejected(
    machine: InstalledMachine, tmp_path: Path, variable: str, script: str, message: str
) -> None:
    server = tmp_path / "server"
    server.write_text(f"#!/bin/sh\n{script}\n")
    server.chmod(0o755)
    check = [*SMARTGW, "run", "--check", "--dir", str(machine.directory.root)]
    process = Program(check, env={**os.environ, variable: str(server)})
    _, errors = process.communicate(WAIT_TIMEOUT)
    assert process.wait() == 1
    assert message in " ".join(errors.split())
