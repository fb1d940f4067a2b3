"""How a supervisor moves its machine to a newly installed version.

The gateway goes first, through a handover that leaves the old process serving if the new one does
not become ready. The supervisor then executes the new version in place. It keeps its pid, its lock
and its children, so the service manager notices nothing.
"""

__lazy_modules__ = ()  # by the time of an upgrade, pip may have replaced the files

import json
import os
import signal
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final, NoReturn

from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.supervisor.processes import Process
from smartgw.machine.supervisor.services import GatewayService, HandoverError, smartgw_command
from smartgw_hosts.tasks import wait_at_most

SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
"""The signals that are held back until the next supervisor can handle them."""
_INHERITED_VARIABLE: Final = "SMARTGW_SUPERVISOR"
_CHECK_SECONDS: Final = 60.0
_TRIAL_SECONDS: Final = 3.0
"""How long the new gateway must keep running before the upgrade can no longer go back."""


class UpgradeFailed(Exception):
    """The machine stays on the running version."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UpgradeRequest:
    """A request to run the version that is installed for the interpreter `python`."""

    id: str
    python: str

    def send(self, directory: MachineDirectory) -> None:
        """Leave the request for the supervisor, which may run as another user. Raises OSError."""
        directory.deliver(directory.upgrade_request, json.dumps(asdict(self)))

    @classmethod
    def receive(cls, directory: MachineDirectory) -> UpgradeRequest | None:
        """Remove and return the pending request, if there is one."""
        try:
            content = directory.upgrade_request.read_bytes()
        except FileNotFoundError:
            return None
        directory.upgrade_request.unlink()
        document = json.loads(content)
        return cls(id=document["id"], python=document["python"])


async def upgrade_gateway(
    directory: MachineDirectory, gateway: GatewayService, python: str
) -> None:
    """Check that the new supervisor can start, and hand over to the new gateway.

    Raises:
        UpgradeFailed: The previous gateway is serving, or is being started again.
    """
    log = directory.log("upgrade")
    log.unlink(missing_ok=True)
    try:
        check = Process.start([*_run_command(directory, python), "--check"], log)
    except OSError as error:
        raise UpgradeFailed(f"the supervisor cannot run {python}: {error.strerror}") from None
    await check.wait_or_kill(_CHECK_SECONDS)
    if check.code != 0:
        raise UpgradeFailed(f"the new supervisor {check.describe_exit(log)}; see {log}")
    try:
        await gateway.replace(python)
    except HandoverError as error:
        raise UpgradeFailed(f"the new gateway {error}; see {gateway.log}") from None
    process = gateway.process
    assert process is not None
    await wait_at_most(process.exited, _TRIAL_SECONDS)
    if process.code is not None:
        reason = process.describe_exit(gateway.log)
        await gateway.ensure(gateway.command())
        raise UpgradeFailed(f"the new gateway {reason} after taking over; see {gateway.log}")


def become(directory: MachineDirectory, python: str, inherited: Mapping[str, Any]) -> NoReturn:
    """Replace this program with the new supervisor, which finds `inherited` in `take_inherited`.

    Raises:
        OSError: The interpreter cannot be executed.
    """
    env = {**os.environ, _INHERITED_VARIABLE: json.dumps(inherited)}
    os.set_inheritable(inherited["lock"], True)
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    try:
        os.execve(python, _run_command(directory, python), env)
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
        os.set_inheritable(inherited["lock"], False)


def take_inherited() -> Mapping[str, Any] | None:
    """Return what the previous supervisor passed to `become`, or None on an ordinary start."""
    text = os.environ.pop(_INHERITED_VARIABLE, None)
    if text is None:
        return None
    inherited: dict[str, Any] = json.loads(text)
    os.set_inheritable(inherited["lock"], False)
    return inherited


def _run_command(directory: MachineDirectory, python: str) -> list[str]:
    return smartgw_command(python, "run", "--dir", str(directory.root))
