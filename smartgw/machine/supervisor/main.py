"""The supervisor, which runs a machine's gateway, NATS server and Valkey."""

import asyncio
import logging
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import Final

from smartgw.base.os import notify
from smartgw.client.client import ApiEndpoint
from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import (
    Departure,
    SupervisorStatus,
    acquire_lock,
    mark_departure,
    write_status,
)
from smartgw.features.gateways.membership import Membership
from smartgw.machine.overrides import MembershipOverrides
from smartgw.machine.supervisor import integrity, native, upgrade
from smartgw.machine.supervisor.address_change import AddressFollower
from smartgw.machine.supervisor.cluster_list import ClusterListStep
from smartgw.machine.supervisor.container import (
    LoadBalancerStep,
    LogEchoStep,
    TokensAndPoliciesStep,
)
from smartgw.machine.supervisor.credentials import BackupKeyStep, CredentialsStep, ReceiptStep
from smartgw.machine.supervisor.local_hosts import LocalHostsStep
from smartgw.machine.supervisor.nats.step import NatsStep
from smartgw.machine.supervisor.pace import ROUND_SECONDS, Pace
from smartgw.machine.supervisor.processes import REPORT_AFTER, Process, rotate_log
from smartgw.machine.supervisor.rotation import RotationStep
from smartgw.machine.supervisor.services import MachineServices, smartgw_command
from smartgw.machine.supervisor.steps import LocalMachine, Step
from smartgw.machine.supervisor.sync import MembershipSync
from smartgw.machine.supervisor.systemd import start_command
from smartgw.machine.supervisor.valkey.step import ValkeyStep
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.system import on_shutdown_signal
from smartgw_hosts.tasks import Tasks, cancel_and_wait, failing_jobs
from smartgw_hosts.ticks import next_tick
from smartgw_hosts.version import own_release

STEPS: Final[Sequence[Callable[[], Step]]] = (
    # The steps run in this order, and the gateway starts after the first round.
    CredentialsStep,
    ReceiptStep,
    ClusterListStep,
    ValkeyStep,  # before NATS, which can take a long time
    NatsStep,
    RotationStep,
    BackupKeyStep,
    LocalHostsStep,
    LoadBalancerStep,
    TokensAndPoliciesStep,
    LogEchoStep,
)

STEP_SECONDS: Final = 300.0
"""A step that takes longer than this is canceled, so that the other steps get their turn."""
_STARTUP_ROUND_SECONDS: Final = 0.2
_STARTUP_SECONDS: Final = 15.0
_PROBE_SECONDS: Final = 10.0
_RECLAIM_SECONDS: Final = 10.0
_PEER_CHECK_SECONDS: Final = 3.0
_IDLE_PEER_CHECK_TICKS: Final = 3

_log = logging.getLogger(__name__)


def load_machine(directory: MachineDirectory) -> tuple[str, Membership]:
    """Return the machine's ID and its saved membership. Raises CommandError."""
    try:
        saved = directory.load()
    except PermissionError:
        raise CommandError(f"cannot read {directory.root}; run this command with sudo") from None
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise CommandError(f"cannot read the membership in {directory.managed}: {error}") from None
    if saved is None:
        raise CommandError(
            f"no machine is set up in {directory.root}; run `smartgw init` or `smartgw join`, or "
            "pass the machine's directory with --dir"
        )
    return saved


class Supervisor:
    """Repeats the steps and keeps the processes running until it is stopped.

    Raises:
        CommandError: The directory has no machine or a damaged key, or another supervisor uses it.
    """

    def __init__(self, directory: MachineDirectory) -> None:
        self._directory = directory
        self._inherited = upgrade.take_inherited()
        saved = load_machine(directory)
        if directory.root.stat().st_uid != os.geteuid():
            raise CommandError(
                f"{directory.root} belongs to another user; as that user or as root, run: "
                f"{start_command(directory)}"
            )
        lock = acquire_lock(directory) if self._inherited is None else self._inherited["lock"]
        if lock is None:
            raise CommandError(f"a supervisor is already running in {directory.root}")
        self._lock: int = lock
        self._version = own_release()
        self._sync = MembershipSync(directory, *saved)
        if self._inherited is None:
            integrity.check_keys(directory, self._sync.membership, self._sync.record)
            with suppress(OSError):  # a full disk must not prevent the start
                integrity.repair_files(directory, self._sync.membership, self._sync.record)
                if len(self._sync.membership.machines) > 1:
                    integrity.drop_replica_indexes(directory)
        self._steps = [create() for create in STEPS]
        self._services = MachineServices(directory)
        self._addresses = AddressFollower(self._sync.membership, self._sync.record)
        self._progress = dict(self._sync.record.progress)
        self._failures: Counter[str] = Counter()
        self._errors: dict[str, str] = {}
        self._log_limited = RateLimitedLogger(60.0, _log)
        self._tasks = Tasks()
        self._compiling: asyncio.Task[None] | None = None
        self._round = asyncio.Lock()
        self._pace = Pace(directory)
        self._stopping = asyncio.Event()
        self._stop_signal: int = signal.SIGTERM
        self._upgraded = ("", "")
        self._start_error: str | None = None
        self._published: SupervisorStatus | None = None

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Begin to shut down. The gateway is stopped with the signal `number`."""
        if not self._stopping.is_set():
            self._stop_signal = number
        self._stopping.set()

    async def run(self) -> None:
        """Supervise until `stop` is called, a signal arrives, or the machine leaves.

        Raises:
            CommandError: systemd is waiting for the gateway, which cannot start.
        """
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGCHLD, self._on_child_exit)
        loop.add_signal_handler(signal.SIGHUP, self._services.gateway.reload)
        on_shutdown_signal(self.stop)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, upgrade.SIGNALS)
        if self._inherited is not None:
            self._services.adopt(self._inherited["services"])
        Process.reap()
        _log.info("supervising %s; logs are in %s", self._sync.machine_id, self._directory.logs)
        self._tasks.supervise(self._repeat_rounds, name="rounds")
        self._tasks.every(ROUND_SECONDS, self._keep_house, name="housekeeping")
        self._tasks.supervise(self._repeat_probes, name="probes")
        if self._inherited is not None:
            notify.report_ready()
        elif notify.is_expected():
            self._spawn("start", self._report_start)
        try:
            await self._stopping.wait()
        finally:
            await self._shut_down()
        if self._start_error is not None:
            raise CommandError(self._start_error)

    def _on_child_exit(self) -> None:
        Process.reap()
        self._pace.keep_awake()

    async def _shut_down(self) -> None:
        _log.info("shutting down: waiting for in-flight requests to finish")
        await self._tasks.stop()
        self._sync.live = False
        with suppress(OSError):
            self._publish_status()
        # The gateway needs NATS, Valkey and the steps' listeners until it has drained.
        self._spawn("removal", self._end_drain_if_removed)
        await self._services.gateway.stop(self._stop_signal)
        await self._tasks.stop()
        await self._close_steps()
        await self._services.stop_servers()
        os.close(self._lock)

    async def _end_drain_if_removed(self) -> None:
        """Kill the draining gateway once the machine is removed, because no move waits for it."""
        is_removed = False
        while not is_removed:
            await asyncio.sleep(_PEER_CHECK_SECONDS)
            async with self._attempt("peers"):
                is_removed = await self._sync.is_removed()
        self._services.gateway.kill()
        if not self._directory.left.exists():
            mark_departure(self._directory, Departure.REMOVED)

    async def _close_steps(self) -> None:
        await self._addresses.close()
        for step in reversed(self._steps):
            async with self._attempt(step.name, timeout=10.0):
                await step.close()

    # ---- rounds ----

    async def _repeat_rounds(self) -> None:
        # This precedes the start of NATS, because former members could form their own quorum.
        await self._check_peers()
        if not self._tasks.running("peers"):
            self._tasks.supervise(self._repeat_peer_checks, name="peers")
        started_at = time.monotonic()
        while not self._directory.left.exists():
            async with self._round:
                await self._run_round()
            must_retry = self._failures.keys() - {"compile"}  # a build is attempted only once
            if not self._sync.live or must_retry or self._services.errors():
                self._pace.keep_awake()
            if not self._sync.live and time.monotonic() < started_at + _STARTUP_SECONDS:
                await asyncio.sleep(_STARTUP_ROUND_SECONDS)
            else:
                await self._pace.wait_for_round(self._sync.membership)
        _log.info("this machine is no longer part of the installation")
        self.stop()

    async def _run_round(self) -> None:
        gateway = self._services.gateway
        async with self._attempt("membership"):
            await self._sync.poll(gateway.endpoint())
        if self._directory.left.exists():
            return
        async with self._attempt("address check"):
            self._addresses.observe(self._directory, self._sync.membership, time.monotonic())
        for step in self._steps:
            async with self._attempt(step.name):
                value = await step.reconcile(self._local_machine())
                if value is None:
                    self._progress.pop(step.name, None)
                else:
                    self._progress[step.name] = value
        async with self._attempt("addresses"):
            await self._addresses.reconcile(self._local_machine())
        async with self._attempt("gateway"):
            await gateway.keep_running()
        async with self._attempt("progress"):
            await self._sync.report(
                gateway.endpoint(), self._progress, self._version, self._addresses.in_use
            )
        if self._inherited is not None:
            # The first round has restarted the servers whose programs were upgraded, so only the
            # next poll can tell whether the machine is ready.
            self._sync.live = False
            self._upgraded = (self._inherited["upgrade"], "")
            self._inherited = None
        if self._sync.live and self._compiling is None:
            self._compiling = self._spawn("compile", self._compile)
        with suppress(OSError):  # `_keep_house` reports it
            self._publish_status()

    def _local_machine(self) -> LocalMachine:
        record = self._addresses.record
        overrides = MembershipOverrides(self._directory)
        return LocalMachine(
            directory=self._directory,
            membership=overrides.with_removals(self._addresses.membership),
            unstored_removals=overrides.unstored_removals(self._addresses.membership),
            is_serving=self._services.gateway.started,
            address_lost=self._addresses.lost,
            record=record,
            services=self._services,
            keep_awake=self._pace.keep_awake,
            is_idle=not self._pace.is_awake(),
            api=self._services.gateway.endpoint()
            or ApiEndpoint(f"127.0.0.1:{record.ports.internal}"),
        )

    @asynccontextmanager
    async def _attempt(
        self, name: str, timeout: float | None = STEP_SECONDS
    ) -> AsyncIterator[None]:
        """Contain a failure of the block, and report it if it keeps happening."""
        try:
            async with asyncio.timeout(timeout):
                yield
        except Exception as error:
            text = (str(error) or type(error).__name__)[:500]
            self._failures[name] += 1
            if self._failures[name] >= REPORT_AFTER:
                self._errors[name] = text
            expected = isinstance(error, CommandError | OSError)
            self._log_limited(
                logging.WARNING, name, f"{name}: {text}", error=None if expected else error
            )
        else:
            self._failures.pop(name, None)
            self._errors.pop(name, None)

    # ---- work that must not wait for a slow step ----

    async def _repeat_peer_checks(self) -> None:
        for tick in count():
            await next_tick(_PEER_CHECK_SECONDS)
            if self._pace.is_awake() or self._round.locked() or tick % _IDLE_PEER_CHECK_TICKS == 0:
                await asyncio.gather(self._check_peers(), self._query_former_machines())

    async def _query_former_machines(self) -> None:
        # Their addresses rarely answer, which must delay neither a start nor `_check_peers`.
        async with self._attempt("former machines"):
            await self._sync.query_former_machines()

    async def _check_peers(self) -> None:
        async with self._attempt("peers"):
            reason = await self._sync.check_peers(address_lost=self._addresses.lost)
            if reason is not None:
                # A drain would let open connections keep writing to apps that were taken over.
                number = signal.SIGKILL if reason is Departure.REMOVED else signal.SIGTERM
                self.stop(number)  # even if the disk is full
                mark_departure(self._directory, reason)

    async def _keep_house(self) -> None:
        async with self._attempt("logs"):
            for log in filter(os.path.exists, self._services.logs()):
                rotate_log(log)
        async with self._attempt("status"):
            if (
                not self._addresses.check(time.monotonic())
                or self._services.gateway.displaced
                or self._tasks.running("upgrade")
                or failing_jobs()
            ):
                self._pace.keep_awake()
            if self._pace.is_awake() or self._round.locked():
                self._publish_status()
                self._start_handovers()

    def _start_handovers(self) -> None:
        if not self._tasks.running("upgrade"):
            request = upgrade.UpgradeRequest.receive(self._directory)
            if request is not None:
                self._spawn("upgrade", lambda: self._upgrade(request))
        if self._services.gateway.displaced and not self._tasks.running("reclaim"):
            self._spawn("reclaim", self._reclaim)

    async def _repeat_probes(self) -> None:
        while True:
            await next_tick(_PROBE_SECONDS)
            async with self._attempt("probes", timeout=None):
                await self._services.restart_failed(self._local_machine())

    async def _report_start(self) -> None:
        """Tell systemd once the gateway serves, or stop if it cannot.

        NATS is not required, because the gateway serves from its own copy without a quorum.
        """
        gateway = self._services.gateway
        while not gateway.started:
            if gateway.error is not None:
                self._start_error = f"the gateway {gateway.error}; see {gateway.log}"
                self.stop()
                return
            await asyncio.sleep(_STARTUP_ROUND_SECONDS)
        with suppress(OSError):  # `_keep_house` reports it
            self._publish_status()
        notify.report_ready()

    def _publish_status(self) -> None:
        api = self._services.gateway.endpoint()
        crashes = {errors.job: f"internal error ({errors.kind})" for errors in failing_jobs()}
        status = SupervisorStatus(
            pid=os.getpid(),
            python=sys.executable,
            version=self._version,
            api="" if api is None else api.address,
            ready=api is not None and self._sync.live,
            errors=crashes | self._errors | self._services.errors(),
            address_change=self._addresses.describe_change(),
            upgrade=self._upgraded[0],
            upgrade_error=self._upgraded[1],
        )
        if status != self._published:
            summary = "Stopping" if self._stopping.is_set() else status.summary()
            notify.send(f"STATUS={self._start_error or summary}")
            write_status(self._directory, status)
            self._published = status

    async def _reclaim(self) -> None:
        """Take over from a gateway that was started by hand, because nothing would restart it."""
        _log.info("the supervised gateway is no longer serving; starting a new process")
        if not await self._services.replace_gateway():
            await asyncio.sleep(_RECLAIM_SECONDS)

    async def _compile(self) -> None:
        if not native.should_compile(self._directory):
            return
        with native.announce_build(self._directory):
            command = smartgw_command(sys.executable, "compile")
            compiled = await native.compile_data_path(self._directory, command)
            if (
                compiled
                and not self._tasks.running("upgrade")
                and await self._services.replace_gateway()
            ):
                _log.info("the gateway now runs the compiled data path")

    async def _upgrade(self, request: upgrade.UpgradeRequest) -> None:
        _log.info("upgrading to the version that is installed for %s", request.python)
        try:
            await upgrade.upgrade_gateway(self._directory, self._services.gateway, request.python)
            async with self._round:
                await cancel_and_wait(self._compiling)
                # A round that applies a new address restarts the gateway with our own version.
                if request.python not in (self._services.gateway.export()["command"] or ()):
                    raise upgrade.UpgradeFailed(
                        "the gateway was restarted with the previous version; upgrade again"
                    )
                inherited = {
                    "lock": self._lock,
                    "upgrade": request.id,
                    "services": self._services.export(),
                }
                upgrade.become(self._directory, request.python, inherited)
        except (upgrade.UpgradeFailed, OSError) as error:
            _log.error("the upgrade failed: %s", error)
            self._upgraded = (request.id, str(error))

    def _spawn(
        self, name: str, work: Callable[[], Coroutine[None, None, None]]
    ) -> asyncio.Task[None]:
        """Attempt `work` once, in the background."""

        async def run() -> None:
            async with self._attempt(name, timeout=None):
                await work()

        return self._tasks.once(run(), name=name)
