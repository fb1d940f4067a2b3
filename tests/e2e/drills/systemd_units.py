"""Checks that the gateway works with only the system calls that its systemd unit allows.

`python -m tests.e2e.drills.systemd_units` does not need a running systemd. It applies the unit's
filter with libseccomp, as systemd does, and starts a two-worker gateway and a sidecar under it. Two
more generations take over, as in an upgrade and a rollback, and then the state is restored.
"""

import ctypes
import errno
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.support.gateway import BASE_DOMAIN, Cluster, Config, Gateway, Sidecar
from tests.support.generations import Successor, exit_code, restore, signal_and_wait
from tests.support.paths import REPO
from tests.support.servers import Nats
from tests.support.state_stores import BUCKET
from tests.support.upstreams import Upstream, serve

UNITS = REPO / "infra/systemd"
REQUESTS = 200
_ALLOW, _ERROR = 0x7FFF0000, 0x00050000


def allowed_syscalls(unit: Path) -> set[str]:
    """Return the names of the system calls that a unit allows."""
    found = expand_syscalls("@default")
    lines = re.findall(r"^SystemCallFilter=(~?)(.+)$", unit.read_text(), re.MULTILINE)
    assert lines, f"{unit.name} has no filter"
    for negated, names in lines:
        named = {call for name in names.split() for call in expand_syscalls(name)}
        found = found - named if negated else found | named
    return found


def expand_syscalls(name: str) -> set[str]:
    """Expand a set such as @system-service, or a single name, into system call names."""
    if not name.startswith("@"):
        return {name}
    argv = ["systemd-analyze", "--no-pager", "syscall-filter", name]
    output = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
    members = [line.strip() for line in output.splitlines()[1:]]
    return {
        call for entry in members if entry and entry[0] != "#" for call in expand_syscalls(entry)
    }


def exec_with_filter(unit: Path, argv: list[str]) -> None:
    """Apply a unit's system call filter and exec a program."""
    names = allowed_syscalls(unit)
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(_ERROR | errno.EPERM))
    for name in names:
        number = seccomp.seccomp_syscall_resolve_name(name.encode())
        # The kernel or libseccomp may not know very new or very old system calls.
        if number >= 0 and seccomp.seccomp_rule_add(rules, _ALLOW, number, 0):
            raise OSError(f"no rule for {name}")
    if seccomp.seccomp_load(rules):
        raise OSError("the filter is not taken")
    os.execv(argv[0], argv)


def filtered_command(unit: str, argv: Sequence[str]) -> list[str]:
    """Wrap a command so that it runs under a unit's filter."""
    return [sys.executable, "-m", __spec__.name, str(UNITS / unit), *argv]


class UnitGateway(Gateway):
    """A gateway restricted by the filter of smartgw@.service."""

    def command(self) -> list[str]:
        return filtered_command("smartgw@.service", super().command())


class UnitSuccessor(UnitGateway, Successor):
    """The next generation, in a unit of its own."""


class UnitSidecar(Sidecar):
    """A sidecar restricted by the filter of smartgw-host@.service."""

    def command(self) -> list[str]:
        return filtered_command("smartgw-host@.service", super().command())


def main() -> int:
    """Serve requests under both filters. Return 0 if all succeed and shutdown is clean."""
    with ExitStack() as stack:
        nats = stack.enter_context(Nats(jetstream=True))
        cluster, upstream = Cluster(nats=nats, enrolled=1), Upstream(serve)
        stack.callback(upstream.close)
        stack.callback(cluster.stop)
        handover = str(nats.folder / "handover.sock")
        settings: Config = {
            "processes": {"workers": 2, "shutdown_delay": 0, "handover_socket": handover},
            "state": {"bucket": BUCKET, "dir": str(nats.folder / "state")},
        }
        gateways = [*cluster.start(UnitGateway(cluster, settings))]
        port = int(upstream.address.rpartition(":")[2])
        app = cluster.new_app()
        sidecar = UnitSidecar(cluster, cluster.new_host_id(), [app], port, raw=False)
        stack.enter_context(sidecar)
        gateways[0].internal(f"/api/v3/apps/{app}", "PUT", {"limit": 600_000})
        for _ in range(2):
            gateways.append(stack.enter_context(UnitSuccessor(gateways[-1])))
            assert exit_code(gateways[-2]) == 0
        last = gateways[-1]
        restore([last], f"/api/v3/apps/{app}")
        answers = [last.request(f"{app}.{BASE_DOMAIN}").status for _ in range(REQUESTS)]
        codes = [signal_and_wait(sidecar), signal_and_wait(last)]
        refused = sum(server.log().count("not permitted") for server in (*gateways, sidecar))
    good = answers.count(200)
    print(
        f"after upgrade, rollback and restore {good} of {REQUESTS} answered, "
        f"{refused} calls refused, exit codes {codes}"
    )
    return int(good < REQUESTS or refused > 0 or codes != [0, 0])


if __name__ == "__main__":
    if len(sys.argv) > 1:
        exec_with_filter(Path(sys.argv[1]), sys.argv[2:])
    sys.exit(main())
