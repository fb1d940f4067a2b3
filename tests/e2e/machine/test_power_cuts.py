"""Machines lose power, and with it their unsynced writes, while they are storing changes.

Run with `-s` to see each cut.
"""

import itertools
import os
import signal
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from smartgw.client.client import ApiClient, Unreachable
from smartgw.client.errors import CommandError
from tests.support.gateways.gateway import wait_until
from tests.support.machines.disks import Disk, can_create_disks
from tests.support.machines.installation import InstalledMachine
from tests.support.plugins.searches import Search

pytestmark = [pytest.mark.slow, pytest.mark.needs("mkfs.ext4")]

BATCH_SIZE = 5
START_TIMEOUT = 180

Site = dict[InstalledMachine, Disk]


@contextmanager
def installation(size: int) -> Iterator[Site]:
    """Set up machines that have one disk each. The disks are never synced on their behalf."""
    if not can_create_disks():
        pytest.skip("requires root and loop devices")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        site: Site = {}
        for number in range(1, size + 1):
            disk = stack.enter_context(Disk(Path(folder, str(number))))
            site[stack.enter_context(InstalledMachine(disk.path, f"gw-{number}"))] = disk
        first, *others = site
        first.init()
        for machine in others:
            machine.set_up("join", first.invite())
        try:
            yield site
        except BaseException:
            for machine in site:
                for log in machine.directory.logs.glob("*.log"):
                    print(f"---- {log}\n{log.read_text(errors='replace')[-12_000:]}")
            raise


def processes_of(machines: Iterable[InstalledMachine]) -> list[int]:
    children = defaultdict(list)
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            parent = (process / "stat").read_text().rpartition(")")[2].split()[1]
            children[int(parent)].append(int(process.name))
    pids = [machine.process.pid for machine in machines if machine.process]
    found = []
    while pids:
        found += pids
        pids = [child for pid in pids for child in children[pid]]
    return found


def send_signal(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def cut_power(site: Site, machines: Sequence[InstalledMachine]) -> None:
    pids = processes_of(machines)
    # Freeze all processes first, so that none reacts to the death of another by saving its data.
    send_signal(pids, signal.SIGSTOP)
    send_signal(pids, signal.SIGKILL)
    for machine in machines:
        machine.stop(signal.SIGKILL)
        site[machine].cut_power()


def accepts(machine: InstalledMachine, token: str) -> bool:
    api = ApiClient(replace(machine.api.gateway, token=token))
    try:
        return api.request("GET", "/api/v3/whoami").status == 200
    except Unreachable:
        return False


class Writer:
    """Makes changes through one machine, and remembers those that were acknowledged.

    Attributes:
        revoked: The secrets of the revoked tokens, by name.
    """

    def __init__(self, machine: InstalledMachine, seed: int) -> None:
        self.machine = machine
        self._random = Random(f"{seed}/{machine.id}")
        self.apps: set[str] = set()
        self.revoked: dict[str, str] = {}
        self._names = (f"{machine.id}-{number}" for number in itertools.count())

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(0.01):
            with suppress(CommandError):
                self._random.choice((self.create_app, self.apply_batch, self.revoke_token))()

    def create_app(self) -> None:
        name = next(self._names)
        self.machine.api.put(f"/api/v3/apps/{name}", {})
        self.apps.add(name)

    def apply_batch(self) -> None:
        batch = next(self._names)
        names = [f"{batch}-part{number}" for number in range(BATCH_SIZE)]
        self.machine.api.post("/api/v3/changes", {"apps": {name: {} for name in names}})
        self.apps.update(names)

    def revoke_token(self) -> None:
        name = next(self._names)
        body = {"name": name, "permissions": ["read"]}
        token = self.machine.api.post("/api/v3/tokens", body)["token"]
        if accepts(self.machine, token):
            self.machine.api.delete(f"/api/v3/tokens/{name}")
            self.revoked[name] = token

    def wait_until_writable(self, restarted: bool) -> None:
        """Also check a restarted gateway's disk cache, which is in use until NATS is back.

        The other gateways may apply a revocation late while they recover from the loss of a NATS
        server, so only `assert_intact` checks them.
        """
        cached = list(self.revoked.items())[-3:] if restarted else []
        deadline = time.monotonic() + START_TIMEOUT
        while True:
            try:
                self.machine.api.request("GET", "/readyz")
                for name, token in cached:
                    assert not accepts(self.machine, token), f"the revoked token {name} works again"
                return self.create_app()
            except CommandError as error:
                if time.monotonic() > deadline:
                    pytest.fail(f"{self.machine.id} did not recover: {error}")
                time.sleep(0.1)


def names(machine: InstalledMachine, kind: str, field: str) -> set[str]:
    return {item[field] for item in machine.api.list_all(f"/api/v3/{kind}", kind)[kind]}


def damage(machine: InstalledMachine, writers: Sequence[Writer]) -> list[str]:
    """Describe how a machine's state differs from what was acknowledged."""
    apps = names(machine, "apps", "app_id")
    tokens = names(machine, "tokens", "name")
    batches = Counter(app.partition("-part")[0] for app in apps if "-part" in app)
    latest = [token for writer in writers for token in list(writer.revoked.items())[-3:]]
    return [
        *(f"lost {app}" for writer in writers for app in writer.apps - apps),
        *(f"revived {token}" for writer in writers for token in tokens & writer.revoked.keys()),
        *(f"accepts {name}" for name, secret in latest if accepts(machine, secret)),
        *(f"incomplete {batch}" for batch, size in batches.items() if size != BATCH_SIZE),
    ]


def assert_intact(machine: InstalledMachine, writers: Sequence[Writer]) -> None:
    wait_until(lambda: not damage(machine, writers), 30, lambda: str(damage(machine, writers)))


@pytest.mark.search
@pytest.mark.timeout(900)
@pytest.mark.parametrize("size", [1, 3])
def test_acknowledged_changes_survive_power_cuts(size: int, search: Search) -> None:
    random = Random(search.seed)
    cuts = search.length(short=3 if size == 1 else 2, long=50)
    with installation(size) as site, ThreadPoolExecutor(size) as pool:
        writers = [Writer(machine, search.seed) for machine in site]
        for cut in range(1, cuts + 1):
            # Every other cut hits all machines, so that no survivor can repair the others.
            victims = random.sample(list(site), size if cut % 2 else random.randint(1, size))
            stop = threading.Event()
            running = [pool.submit(writer.run, stop) for writer in writers]
            try:
                wait_until(lambda: all(writer.revoked for writer in writers), START_TIMEOUT)
                time.sleep(random.uniform(0.1, 1.5))
                cut_power(site, victims)
            finally:
                stop.set()
            for machine in victims:
                machine.start()
            for future in running:
                future.result()
            restarted = [writer.machine in victims for writer in writers]
            list(pool.map(Writer.wait_until_writable, writers, restarted))
            for machine in site:
                assert_intact(machine, writers)
            print(
                f"{time.strftime('%X')} cut {cut} of {len(victims)} machines:",
                f"{sum(len(writer.apps) for writer in writers)} apps and",
                f"{sum(len(writer.revoked) for writer in writers)} revocations are intact",
            )


def test_a_gateway_that_restarts_without_nats_remembers_a_revocation() -> None:
    with installation(2) as site:
        machine, _ = site
        tokens = []
        for number in range(4):
            body = {"name": f"token-{number}", "permissions": ["read"]}
            tokens.append(machine.api.post("/api/v3/tokens?wait=30", body)["token"])
        kept, *revoked = tokens
        pids = processes_of(site)  # ahead of time, so that the cut follows the response at once
        for number in range(1, 4):
            machine.api.delete(f"/api/v3/tokens/token-{number}")
        send_signal(pids, signal.SIGSTOP)
        cut_power(site, list(site))
        machine.start()  # Without the other machine, NATS has no quorum.
        wait_until(lambda: accepts(machine, kept), START_TIMEOUT)
        assert not any(accepts(machine, token) for token in revoked)
