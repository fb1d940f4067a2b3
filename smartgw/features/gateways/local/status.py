"""The files through which commands and the gateway communicate with the supervisor."""

import json
import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from enum import StrEnum

from smartgw.base.os import locks
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw_hosts.files import write_atomic
from smartgw_hosts.shell import shell


class Departure(StrEnum):
    """Why a machine has stopped for good."""

    REMOVED = ""
    OUTDATED = "outdated"
    COPY = "copy"
    DELETED = "deleted"


@dataclass(frozen=True, slots=True, kw_only=True)
class SupervisorStatus:
    """What a running supervisor reports about itself.

    Attributes:
        pid: The supervisor's process ID, or 0 until it has written its first report.
        python: The interpreter that it runs in.
        version: The version of Smart Gateway that it runs.
        api: The address of the gateway's API, or "" while no gateway is serving.
        ready: Whether the gateway has found this machine's record in NATS.
        errors: The steps and processes that keep failing, each with its latest error.
        address_change: The facts of the problem `address_changed`, if the machine has it.
        upgrade: The ID of the last upgrade request that has finished.
        upgrade_error: Why that upgrade failed, or "" if it succeeded.
    """

    pid: int = 0
    python: str = ""
    version: str = ""
    api: str = ""
    ready: bool = False
    errors: Mapping[str, str] = field(default_factory=dict)
    address_change: Mapping[str, str] = field(default_factory=dict)
    upgrade: str = ""
    upgrade_error: str = ""

    def summary(self) -> str:
        """Return the line that `systemctl status` shows."""
        if not self.api:
            state = "Not serving"
        else:
            state = "Serving" if self.ready else "Serving the saved state, and waiting for NATS"
        return f"{state} ({self.describe_errors()})" if self.errors else state

    def describe_errors(self) -> str:
        return "; ".join(f"{name}: {error}" for name, error in self.errors.items())


def acquire_lock(directory: MachineDirectory) -> int | None:
    """Become the directory's only supervisor.

    The kernel releases the lock when the process exits, and children do not inherit it.

    Returns:
        The descriptor that holds the lock, or None if another supervisor is running.
    """
    descriptor = os.open(directory.supervisor_lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if not locks.is_locked(directory.supervisor_lock):
        # Remove the predecessor's files first, so that nobody attributes them to this process.
        directory.supervisor_status.unlink(missing_ok=True)
        directory.upgrade_request.unlink(missing_ok=True)
    if not locks.try_lock(descriptor):
        os.close(descriptor)
        return None
    return descriptor


def read_status(directory: MachineDirectory) -> SupervisorStatus | None:
    """Return the supervisor's status, or None if no supervisor is running. Raises OSError."""
    if not locks.is_locked(directory.supervisor_lock):
        return None
    try:
        document = json.loads(directory.supervisor_status.read_bytes())
    except FileNotFoundError:
        return SupervisorStatus()
    # During an upgrade, the writer may be another version.
    known = {item.name for item in fields(SupervisorStatus)}
    return SupervisorStatus(**{name: document[name] for name in known & document.keys()})


def mark_departure(directory: MachineDirectory, reason: Departure) -> None:
    """Have the supervisor stop for good. Raises OSError."""
    try:
        directory.deliver(directory.left, reason)
    except OSError:
        directory.deliver(directory.left)  # an empty file fits on a full disk


def read_departure(directory: MachineDirectory) -> Departure | None:
    """Return why the machine has stopped for good, if it has. Raises OSError."""
    try:
        return Departure(directory.left.read_text())
    except FileNotFoundError:
        return None
    except ValueError:
        return Departure.REMOVED


def explain_departure(directory: MachineDirectory) -> str:
    """Say why a machine has stopped for good, and how it can join again."""
    reason = read_departure(directory)
    leave = shell(t"smartgw gateways leave --dir {directory.root}")
    if reason is Departure.DELETED:
        return (
            "this machine's installation was deleted. To start a new one, run `smartgw init`. If "
            f"{directory.root} still has data, first delete it with `{leave}`"
        )
    machine_id, membership = directory.load() or ("", None)
    machine = None if membership is None else membership.machine(machine_id)
    if machine is not None and machine.state == "joining" and reason is Departure.REMOVED:
        return (
            "this machine could not finish joining, and was removed. Look for the cause in "
            f"{directory.logs} and in the other machines' logs, and check that the network allows "
            "the NATS ports and large packets (MTU). Then run `smartgw invite gateway` on another "
            "gateway, and paste its line here. To delete this machine's data instead, run "
            f"`{leave}`"
        )
    if machine is None or reason not in (Departure.OUTDATED, Departure.COPY):
        return (
            "this machine has left its installation or was removed from it. Take it out of DNS. "
            "To bring it back, run `smartgw invite gateway` on another gateway, and paste its line "
            f"here. If {directory.root} still has data, you can delete it with `{leave}`"
        )
    join = shell(t"smartgw join TOKEN --cluster {machine.cluster} --dir {directory.root}")
    if reason is Departure.COPY:
        return (
            f"this machine has stopped because its disk is a copy of {machine.id}, which is "
            f"running at {machine.address}. To add it as a machine of its own, run `smartgw invite "
            f"gateway` on {machine.id}, and here: `{leave}` and `{join} --id NAME`"
        )
    return (
        "this machine has stopped because its disk is outdated: it predates a change of the "
        "installation's machines or keys, as after restoring a snapshot. To join again, run on "
        f"another gateway `{shell(t'smartgw gateways remove {machine.id}')}` (unless it lists a "
        f"replacement under that name) and `smartgw invite gateway`, and then here: `{leave}` and "
        f"`{join}`"
    )


def write_status(directory: MachineDirectory, status: SupervisorStatus) -> None:
    """Publish the supervisor's status. Raises OSError."""
    write_atomic(directory.supervisor_status, json.dumps(asdict(status)), sync=False)
