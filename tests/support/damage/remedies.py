"""Repairs a machine as an operator would: only by doing what its messages say."""

import json
import logging
import re
import shutil
import signal
import time
from pathlib import Path

from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.status import read_status
from tests.support.damage.files import missing_records
from tests.support.damage.site import Site
from tests.support.gateways.gateway import wait_until
from tests.support.machines.installation import DOMAIN, InstalledMachine

PATIENCE_SECONDS = 60
"""How long a fault may last without a message that has a remedy."""
MAX_REMEDIES = 10
_INIT = ("init", "--domain", DOMAIN)
_REPORT_SECONDS = 5
"""How long `status` may still show a message after its remedy."""

_log = logging.getLogger(__name__)


def recover(site: Site, *, has_copies: bool) -> None:
    """Follow the remedies until nothing is wrong. Fails if there is none, or they do not help.

    Args:
        has_copies: Whether the operator has a copy of each file, and not only a backup.
    """
    followed = 0
    deadline = time.monotonic() + PATIENCE_SECONDS
    while fault := _find_fault(site):
        if _follow_remedy(site, fault, has_copies=has_copies):
            _log.info("followed: %s", fault)
            followed += 1
            assert followed <= MAX_REMEDIES, f"the remedy does not work: {fault}"
            deadline = time.monotonic() + PATIENCE_SECONDS
        assert site.first.process is not None, f"no remedy: {fault}"
        assert time.monotonic() < deadline, f"no remedy: {fault}"
        _log.info("waiting: %s", fault)
        time.sleep(3)


def _find_fault(site: Site) -> str:
    """Return the first message or symptom, or "" if everything works."""
    machine = site.first
    assert machine.process is not None
    if machine.process.poll() is not None:
        errors = machine.process.errors
        machine.stop()
        return f"the supervisor has exited: {errors}"
    if fault := _status(machine) or "; ".join(site.wrong_responses()):
        return fault
    # A container repeats `init` at every start, which reads files that nothing else does.
    for command in (("backup", "create", str(site.folder / "new.backup")), _INIT):
        code, _, errors = machine.run(*command)
        if code != 0:
            return errors
    # The other replicas would hide this from every request.
    if site.others and (lost := missing_records(machine.directory, site.others[0].directory)):
        return f"the machine's replica still lacks {lost}"
    return _try_change(site) or _status(machine)


def _status(machine: InstalledMachine) -> str:
    """Return what `smartgw status` reports as wrong."""
    _, output, errors = machine.run("status", "--json")
    gateway = json.loads(output or "{}").get("gateways", [{}])[0]
    if not gateway.get("status"):
        return output + errors
    faults = [
        f"{problem['id']}: {problem['message']} {problem['next_step']}"
        for problem in gateway["problems"]
        if problem["resolved_at"] is None and problem["severity"] != "info"
    ]
    # These become problems only after a while.
    if gateway["status"]["redis"]["disconnected_processes"]:
        faults.append("Valkey is not connected")
    if gateway["status"]["nats"]["degraded"]:
        faults.append(f"NATS is degraded: {gateway['status']['nats']}")
    return "\n".join(faults)


def _try_change(site: Site) -> str:
    label = f"label-{time.monotonic_ns()}"
    try:
        site.first.api.put("/api/v3/apps/new?wait=10", {"label": label})
        labels = {machine.api.get("/api/v3/apps/new")["label"] for machine in site.machines}
    except CommandError as error:
        return str(error)
    return "" if labels == {label} else "a change has not reached every machine"


def _follow_remedy(site: Site, message: str, *, has_copies: bool) -> bool:
    """Do what a message says, and return whether it had a remedy."""
    machine = site.first
    dump = machine.directory.data / "valkey/dump.rdb"
    if match := re.search(r"(/\S+) is damaged. Put back a current copy", message):
        machine.stop()
        if has_copies:
            shutil.copy(site.saved(Path(match[1])), match[1])
            machine.start()
        else:
            _set_up_again(site)
    elif _says_to_replace_nats(machine, message):
        machine.stop()
        shutil.rmtree(machine.directory.nats_stores)
        machine.start()
    elif "To generate smartgw.toml again" in message:
        machine.stop()
        machine.directory.config.unlink()
        machine.start()
    elif (file := _file_to_delete(message)) and _can_run_init(machine):
        file.unlink()
        if file.name.startswith("app-"):
            _connect_apps(site, file.stem.removeprefix("app-"))
    elif "smartgw backup restore --from-gateway" in message:
        _restore(machine)
    elif "dump.rdb, delete that file" in message and _cannot_load(machine, dump):
        dump.unlink()
    else:
        return False
    return True


def _says_to_replace_nats(machine: InstalledMachine, message: str) -> bool:
    if "If NATS reports corrupt files" in message:
        last_start = machine.directory.log("nats").read_bytes().rpartition(b"Starting nats")[2]
        if re.search(rb"corrupt|checksum", last_start):
            return True
    return f"stop this machine, move {machine.directory.nats_stores} away" in message


def _restore(machine: InstalledMachine) -> None:
    def restore() -> bool:
        code, output, errors = machine.run("backup", "restore", "--from-gateway")
        _log.info("restore: %s", output + errors)
        if "no response" in errors and "restart it first" in errors:
            machine.stop(signal.SIGKILL)
            machine.start()
        return code == 0

    wait_until(restore, PATIENCE_SECONDS)
    time.sleep(_REPORT_SECONDS)


def _file_to_delete(message: str) -> Path | None:
    match = re.search(r"(/\S+) is damaged; delete it|is damaged; delete (/\S+),", message)
    file = Path(match[1] or match[2]) if match else None
    return file if file is not None and file.exists() else None


def _can_run_init(machine: InstalledMachine) -> bool:
    status = read_status(machine.directory)
    return status is not None and status.ready


def _cannot_load(machine: InstalledMachine, dump: Path) -> bool:
    last_start = machine.directory.log("valkey").read_bytes()[-2000:]
    return dump.exists() and re.search(rb"RDB|loading the DB", last_start) is not None


def _connect_apps(site: Site, *apps: str) -> None:
    options = [option for option in site.app_options if option.split("=")[1] in apps]
    _log.info("init: %s", site.first.run(*_INIT, *options))
    time.sleep(_REPORT_SECONDS)


def _set_up_again(site: Site) -> None:
    machine = site.first
    shutil.rmtree(machine.directory.root)
    if site.others:
        other = site.others[0]
        remove = ("gateways", "remove", machine.id, "--yes")
        wait_until(lambda: other.run(*remove)[0] == 0, 120, lambda: other.run(*remove))
        machine.set_up("join", other.invite())
        _connect_apps(site, "shop", "vault")
    else:
        restore = (f"--restore={site.backup}", f"--backup-key={site.backup_key}")
        machine.init(*restore, *site.app_options)
