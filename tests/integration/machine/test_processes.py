"""The supervisor's child processes, logs and unit file."""

import asyncio
import shlex
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from smartgw.base.build.compiler import installation_note
from smartgw.client.errors import CommandError
from smartgw.client.operator_proof import FILE_NAME
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import Departure, read_departure
from smartgw.machine.supervisor import (
    local_hosts,
    main,
    native,
    processes,
    services,
    systemd,
    upgrade,
)
from smartgw.machine.supervisor.main import Supervisor
from smartgw.machine.supervisor.processes import Process, Service
from smartgw.machine.supervisor.services import GatewayService, MachineServices
from smartgw.machine.supervisor.start import check_config
from smartgw.machine.supervisor.workers import max_predecessors
from tests.support.paths import REPO
from tests.support.processes.syscall_filter import allowed_syscalls
from tests.support.state.state_stores import until


@pytest.fixture
async def reaping() -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGCHLD, Process.reap)
    yield
    loop.remove_signal_handler(signal.SIGCHLD)


def test_the_restart_delay_doubles_up_to_a_limit() -> None:
    delays = [processes.restart_delay(failures) for failures in (1, 2, 3, 7, 10**6)]
    assert delays == [0.25, 0.5, 1.0, 15.0, 15.0]


@pytest.mark.usefixtures("reaping")
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (["sh", "-c", "echo port in use; exit 7"], "exited with code 7 (port in use)"),
        (["/missing/program"], "cannot be started"),
    ],
)
async def test_a_failing_process_is_reported_until_it_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: list[str], expected: str
) -> None:
    service = Service("server", tmp_path / "server.log")
    await service.ensure(command)
    assert not service.error, "a single failure is not a problem"
    await until(lambda: expected in (service.error or ""))
    await service.ensure(["sleep", "600"])
    await until(lambda: service.process is not None)
    monkeypatch.setattr(processes, "STABLE_SECONDS", 0.0)
    await until(lambda: service.error is None)
    await service.stop()


@pytest.mark.extended
@pytest.mark.usefixtures("reaping")
async def test_a_gateway_has_started_only_once_it_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither a long run nor the report of another process counts."""
    monkeypatch.setattr(processes, "STABLE_SECONDS", 0.0)
    report = [sys.executable, "-c", "from smartgw.base.os import notify; notify.send('READY=1')"]
    gateway = GatewayService(MachineDirectory(tmp_path))
    await gateway.ensure(["sh", "-c", f"{shlex.join(report)}; sleep 0.1; echo port in use; exit 1"])
    await until(lambda: gateway.start_error)
    assert "port in use" in (gateway.start_error or "")
    await until(lambda: gateway.started or gateway.error)
    assert "port in use" in (gateway.error or "")

    await gateway.ensure([*report[:2], f"{report[2]}; import signal; signal.pause()"])
    await until(lambda: gateway.started)
    assert (gateway.error, gateway.start_error) == (None, None)
    await gateway.stop()


SLOWLY_EXITING_GATEWAY = """
import json, os, pathlib, signal, sys
from smartgw.base.os import notify

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
token = pathlib.Path(sys.argv[1])
token.write_text(json.dumps({"pid": os.getpid(), "endpoint": "127.0.0.1:1", "token": "t"}))
notify.send("READY=1")
signal.sigwait([signal.SIGTERM])
token.unlink(missing_ok=True)
signal.pause()
"""


@pytest.fixture
async def gateway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reaping: None
) -> AsyncIterator[GatewayService]:
    """A serving gateway that keeps running after SIGTERM, until the test kills it."""
    directory = MachineDirectory(tmp_path)
    directory.config.write_text('state.dir = "."')
    service = GatewayService(directory)
    arguments = ["-c", SLOWLY_EXITING_GATEWAY, str(tmp_path / FILE_NAME)]
    monkeypatch.setattr(service, "command", lambda python=sys.executable: [python, *arguments])
    await service.keep_running()
    await until(lambda: service.started and service.endpoint())
    yield service
    await service.stop(signal.SIGKILL)


@pytest.mark.extended
async def test_a_handover_waits_for_a_stopping_gateway(gateway: GatewayService) -> None:
    """A gateway deletes its token before it exits, which must not look like a takeover."""
    old = gateway.process
    assert old is not None

    stopping = asyncio.create_task(gateway.stop())
    await until(lambda: gateway.endpoint() is None)
    assert not gateway.displaced
    replacing = asyncio.create_task(gateway.replace())
    await asyncio.sleep(0)
    old.kill()
    await asyncio.gather(stopping, replacing)
    assert gateway.endpoint() is not None


@pytest.mark.extended
async def test_a_handover_stops_the_oldest_predecessor_if_there_are_too_many(
    gateway: GatewayService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(services, "max_predecessors", lambda *_: 2)
    monkeypatch.setattr(services, "_PREDECESSOR_STOP_SECONDS", 0.1)
    assert gateway.process is not None
    gateway.process.signal(signal.SIGSTOP)  # Even a frozen process must make room.
    replaced = []
    for _ in range(3):
        replaced.append(gateway.process)
        await gateway.replace()
    assert [process.code for process in replaced] == [-signal.SIGKILL, None, None]


@pytest.mark.parametrize(
    ("workers", "memory_mib", "expected"),
    [(1, 256, 1), (1, 512, 1), (1, 950, 1), (1, 1_500, 4), (3, 1792, 2), (8, 65536, 4)],
)
def test_a_small_machine_keeps_fewer_predecessors(
    workers: int, memory_mib: int, expected: int
) -> None:
    assert max_predecessors(workers, memory_mib << 20) == expected


@pytest.mark.extended
async def test_a_gateway_that_starts_during_a_stop_becomes_ready(gateway: GatewayService) -> None:
    """An upgrade starts the previous version as soon as its new gateway exits."""
    old = gateway.process
    assert old is not None
    stopping = asyncio.create_task(gateway.stop())
    await until(lambda: gateway.endpoint() is None)
    old.kill()
    await old.exited.wait()
    assert not stopping.done()
    await gateway.ensure(gateway.command())
    await stopping
    await until(lambda: gateway.started)


@pytest.mark.extended
async def test_an_upgrade_fails_if_a_round_starts_the_previous_version(
    gateway: GatewayService, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A round applies a new address while the upgrade waits to replace the supervisor."""
    supervisor = Mock(_round=asyncio.Lock(), _compiling=None, _services=Mock(gateway=gateway))
    become = Mock()
    monkeypatch.setattr(upgrade, "become", become)
    request = upgrade.UpgradeRequest(id="1", python=f"/.{sys.executable}")
    monkeypatch.setattr(upgrade, "upgrade_gateway", lambda *_: gateway.replace(request.python))
    old = gateway.process
    async with supervisor._round:
        upgrading = asyncio.create_task(Supervisor._upgrade(supervisor, request))
        await until(lambda: gateway.process is not old)
        await gateway.replace()
    await upgrading
    become.assert_not_called()
    assert "previous version" in supervisor._upgraded[1]

    await Supervisor._upgrade(supervisor, request)
    become.assert_called_once()


@pytest.mark.extended
async def test_a_removal_ends_a_drain_that_has_already_begun(
    gateway: GatewayService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No move waits for a removed machine, so its open connections could reach an old owner."""
    monkeypatch.setattr(main, "_PEER_CHECK_SECONDS", 0.01)
    directory = MachineDirectory(tmp_path)
    for folder in (directory.run, directory.left.parent):
        folder.mkdir(exist_ok=True)
    sync = MagicMock(record=Mock(progress={}), is_removed=AsyncMock(return_value=False))
    monkeypatch.setattr(main, "load_machine", lambda _: ("gw-1", None))
    monkeypatch.setattr(main, "MembershipSync", lambda *_: sync)
    for name in ("integrity", "AddressFollower"):
        monkeypatch.setattr(main, name, MagicMock())
    supervisor = Supervisor(directory)
    monkeypatch.setattr(supervisor, "_publish_status", Mock())
    monkeypatch.setattr(supervisor, "_close_steps", AsyncMock())
    supervisor._services.gateway = gateway
    predecessor = gateway.process
    await gateway.replace()
    draining = [predecessor, gateway.process]

    stopping = asyncio.create_task(supervisor._shut_down())
    await until(lambda: sync.is_removed.await_count > 1)
    assert [process.code for process in draining] == [None, None]
    sync.is_removed.return_value = True
    await until(stopping.done)
    await stopping
    assert [process.code for process in draining] == [-signal.SIGKILL, -signal.SIGKILL]
    assert read_departure(directory) is Departure.REMOVED


@pytest.mark.usefixtures("reaping")
async def test_nats_stops_last(tmp_path: Path) -> None:
    directory = MachineDirectory(tmp_path)
    services = MachineServices(directory)
    order = tmp_path / "order"
    for name in ("first", "nats", "last"):
        script = f"trap 'echo {name} >> {order}; exit' TERM; echo up; while :; do sleep 0.05; done"
        await services.ensure(name, ["sh", "-c", script])
    await until(lambda: all(log.read_text() for log in directory.logs.iterdir()))
    await services.stop_servers()
    assert order.read_text().split()[2:] == ["nats"]


@pytest.mark.usefixtures("reaping")
async def test_hosts_finish_their_answers_at_the_same_time(tmp_path: Path) -> None:
    """One after the other, a few slow hosts would use up systemd's time for the whole machine."""
    directory = MachineDirectory(tmp_path)
    services = MachineServices(directory)
    for name, other in ("ab", "ba"):
        wait = f"touch {name}; until test -e {other}; do sleep 0.05; done; touch {name}.done; exit"
        script = f"cd {tmp_path}; trap '{wait}' TERM; echo up; while :; do sleep 0.05; done"
        await services.ensure(name, ["sh", "-c", script])
    await until(lambda: all(log.read_text() for log in directory.logs.iterdir()))
    await services.stop_servers()
    assert [(tmp_path / f"{name}.done").exists() for name in "ab"] == [True, True]


@pytest.mark.usefixtures("reaping")
async def test_a_local_host_keeps_serving_while_the_one_for_a_new_url_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = MachineDirectory(tmp_path)
    machine = Mock(directory=directory, services=MachineServices(directory))
    host = local_hosts.LocalHost(id="shop-1", app="shop", url="old", token_id="t", digest="")
    script = "trap 'echo stopped $0; exit' TERM; echo started $0; while :; do sleep 0.05; done"
    monkeypatch.setattr(local_hosts, "_command", lambda _, host: ["sh", "-c", script, host.url])
    monkeypatch.setattr(local_hosts, "ApiClient", Mock())
    monkeypatch.setattr(local_hosts, "join_token_ids", lambda _: {"t"})
    monkeypatch.setattr(local_hosts.LocalHost, "check_credentials", Mock())
    step, log = local_hosts.LocalHostsStep(), directory.log("app-shop")

    async def serve(host: local_hosts.LocalHost) -> list[str]:
        monkeypatch.setattr(local_hosts.LocalHost, "load_all", lambda _: {"shop": host})
        await step.reconcile(machine)
        await until(lambda: f"started {host.url}" in log.read_text())
        return log.read_text().splitlines()

    try:
        await serve(host)
        assert await serve(replace(host, url="new")) == ["started old", "started new"]
        # A host with another ID would never take the tunnels over.
        lines = await serve(replace(host, id="shop-2", url="other"))
        assert lines[2:] == ["stopped new", "started other"]
    finally:
        await machine.services.stop_servers()


@pytest.mark.parametrize("is_serving", [False, True])
async def test_a_local_host_waits_for_the_gateway_but_not_for_its_token(
    monkeypatch: pytest.MonkeyPatch, is_serving: bool
) -> None:
    machine = Mock(api=Mock(token=None), is_serving=is_serving, services=AsyncMock())
    host = local_hosts.LocalHost(id="shop-1", app="shop", url="url", token_id="t", digest="")
    monkeypatch.setattr(local_hosts.LocalHost, "load_all", lambda _: {"shop": host})
    monkeypatch.setattr(local_hosts.LocalHost, "check_credentials", Mock())
    monkeypatch.setattr(local_hosts, "_command", Mock())
    monkeypatch.setattr(local_hosts, "ApiClient", Mock())
    monkeypatch.setattr(local_hosts, "join_token_ids", Mock(side_effect=CommandError("401")))
    await local_hosts.LocalHostsStep().reconcile(machine)
    assert machine.services.ensure.called == is_serving


def test_a_full_log_is_rotated_under_its_writer(tmp_path: Path) -> None:
    log = tmp_path / "gateway.log"
    with log.open("ab", buffering=0) as writer:
        writer.write(b"0123456789")
        processes.rotate_log(log, max_bytes=10)
        assert not (tmp_path / "gateway.log.1").exists()
        writer.write(b"ab")
        processes.rotate_log(log, max_bytes=10)
        writer.write(b"next")
    assert (tmp_path / "gateway.log.1").read_bytes() == b"23456789ab"
    assert log.read_bytes() == b"next"


@pytest.mark.parametrize("missing", ["state.dir", "processes.handover_socket"])
def test_settings_that_the_supervisor_needs_are_required(tmp_path: Path, missing: str) -> None:
    directory = MachineDirectory(tmp_path)
    lines = [
        'cluster = "east"',
        'host_networks = ["10.0.0.0/8"]',
        'state.dir = "/var/lib/smartgw/data/gateway"',
        'processes.handover_socket = "/run/handover.sock"',
    ]
    directory.config.write_text("\n".join(lines))
    check_config(directory)
    directory.config.write_text("\n".join(line for line in lines if missing not in line))
    with pytest.raises(CommandError, match=f"the supervisor needs {missing}"):
        check_config(directory)


@pytest.mark.parametrize(("mebibytes", "compiles"), [(512, False), (950, True)])
def test_the_build_is_skipped_where_it_would_not_fit_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mebibytes: int, compiles: bool
) -> None:
    monkeypatch.delenv("SMARTGW_NATIVE", raising=False)
    monkeypatch.setattr("smartgw.base.build.native.is_checkout", lambda: False)
    monkeypatch.setattr("smartgw.base.build.native.build_dir", lambda *_: tmp_path / "absent")
    monkeypatch.setattr("smartgw.base.build.compiler.missing_prerequisite", lambda: None)
    monkeypatch.setattr(native, "missing_prerequisite", lambda: None)
    monkeypatch.setattr("smartgw.base.os.resources.memory", lambda: mebibytes << 20)
    assert native.should_compile(MachineDirectory(tmp_path)) is compiles
    assert bool(installation_note()) is compiles


def test_a_checkout_is_never_compiled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SMARTGW_NATIVE", raising=False)
    assert not native.should_compile(MachineDirectory(tmp_path))


@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize("root", ["/var/lib/smartgw", "/home/ops/my 100% $machine"])
def test_the_unit_is_valid(tmp_path: Path, root: str) -> None:
    code = [Path("/root/venv"), Path("/root/venv/lib"), Path("/opt/python"), Path("/home/a b")]
    unit = tmp_path / systemd.UNIT
    unit.write_text(systemd.render_unit(MachineDirectory(Path(root)), sys.executable, code))
    result = subprocess.run(
        ["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stdout + result.stderr) == (0, "")
    mounts = [line for line in unit.read_text().splitlines() if line.startswith("BindReadOnly")]
    assert mounts == ['BindReadOnlyPaths="/home/a b"', "BindReadOnlyPaths=/root/venv"]


@pytest.mark.needs("systemd-analyze")
def test_the_units_allow_the_system_calls_that_a_gateway_needs(tmp_path: Path) -> None:
    """uvloop 0.24 calls setuid() in every child process that inherits a socket."""
    unit = tmp_path / systemd.UNIT
    unit.write_text(systemd.render_unit(MachineDirectory(tmp_path), "/bin/python", []))
    for path in (unit, REPO / "infra/systemd/smartgw@.service"):
        assert allowed_syscalls(path) & {"setuid", "chroot"} == {"setuid"}
        assert "setpriority" in allowed_syscalls(path)


def test_the_unit_is_as_confined_as_the_hand_made_unit() -> None:
    def sandbox(text: str) -> set[str]:
        settings = text[text.index("AmbientCapabilities") :].splitlines()
        return {line for line in settings if not line.startswith("#")}

    generated = systemd.render_unit(MachineDirectory(Path("/var/lib/smartgw")), "/bin/python", [])
    hand_made = (REPO / "infra/systemd/smartgw@.service").read_text()
    assert sandbox(hand_made) - set(generated.splitlines()) == {
        "ProtectHome=yes",  # tmpfs, so that the environment can be mounted
        "RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX",  # NATS needs netlink
        "SystemCallFilter=~@privileged @resources",  # the build lowers its priority
        "SystemCallFilter=setpriority",  # part of @resources
        "UMask=0027",  # stricter
    }


@pytest.mark.parametrize(
    ("output", "reason"),
    [
        ("smartgw serve: 1 problem\n  bad port\n2027-01-01 WARNING other\n", "1 problem bad port"),
        ("smartgw serve: a successor failed\n2027-01-01 WARNING other\nlast\n", "last"),
        (f"the cause{', and more' * 40}\n", f"the cause{', and more' * 40}"),
        ("", "no output"),
    ],
)
async def test_an_exit_is_explained_by_the_processes_own_error(
    tmp_path: Path, output: str, reason: str
) -> None:
    log = tmp_path / "gateway.log"
    log.write_text("smartgw serve: an earlier failure\n")
    process = Process.start(["printf", output], log)
    while process.code is None:
        await asyncio.sleep(0.01)
        Process.reap()
    assert process.describe_exit(log) == f"exited with code 0 ({reason})"
