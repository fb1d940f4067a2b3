"""The processes of a machine: its gateway, and the servers that the steps start."""

import asyncio
import json
import logging
import os
import signal
import sys
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Final

from smartgw.base.os import resources, scratch
from smartgw.base.os.notify import ReadyListener
from smartgw.client.client import ApiEndpoint
from smartgw.client.local_gateway import DIRECTORY_VARIABLE
from smartgw.client.operator_proof import FILE_NAME
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.machine.supervisor.liveness import Probe
from smartgw.machine.supervisor.native import native_environment
from smartgw.machine.supervisor.processes import Process, Service
from smartgw.machine.supervisor.steps import LocalMachine
from smartgw.machine.supervisor.workers import (
    effective_workers,
    max_predecessors,
    workers_environment,
)
from smartgw.settings.values import split_host_port
from smartgw_hosts.tasks import wait_at_most
from smartgw_hosts.text import read_text

GATEWAY: Final = "gateway"
NATS: Final = "nats"
VALKEY: Final = "valkey"
HOST_PREFIX: Final = "app-"
HANDOVER_SECONDS: Final = 120.0
_PREDECESSOR_STOP_SECONDS: Final = 70.0
"""Outlasts the default deadline of a request. A longer wait would hold up the next handover."""

_log = logging.getLogger(__name__)


class HandoverError(Exception):
    """The new gateway process did not take over."""


def smartgw_command(python: str, *arguments: str) -> list[str]:
    """Return the command that runs `smartgw` from an interpreter's own environment."""
    # -P keeps the working directory off the import path.
    return [python, "-P", "-m", "smartgw", *arguments]


class GatewayService(Service):
    """The gateway, which consists of several processes while the older ones drain.

    The gateway that is serving is the one whose pid is in the operator token file.
    """

    STOP_SECONDS = 360.0
    """Allows for the wait for DNS caches, and then for `processes.stream_drain_timeout`."""

    def __init__(self, directory: MachineDirectory) -> None:
        super().__init__(GATEWAY, directory.log(GATEWAY))
        self._directory = directory
        self._token_file: Path | None = None
        self._serving: Process | None = None
        self._successor: Process | None = None
        self._listener: ReadyListener | None = None
        self._draining: list[Process] = []
        self._handover = asyncio.Lock()

    def command(self, python: str = sys.executable) -> list[str]:
        config = str(self._directory.config)
        return smartgw_command(python, "serve", "--config", config, "--require-ready")

    async def keep_running(self) -> None:
        """Start the gateway unless it is running or about to be."""
        if not self._handover.locked():
            await self.ensure(self._command or self.command())

    def endpoint(self) -> ApiEndpoint | None:
        """Return the gateway's API with the operator token, or None if it is not serving.

        While the gateway is down, any local user could listen on its port and impersonate it.
        """
        return None if self.process is None else self._endpoint_of(self.process)

    @property
    def started(self) -> bool:
        """Whether the current process has begun to serve, even if it cannot write its token."""
        return self.process is not None and self.process.ready

    @property
    def start_error(self) -> str | None:
        """The latest error from the first failure on, as long as no process has served yet."""
        has_served = self.started or self._serving is not None
        return self._last_error if self._failures and not has_served else None

    @property
    def stable(self) -> bool:
        # However long a start takes to fail, it must count as a failure.
        return self.started and super().stable

    @property
    def displaced(self) -> bool:
        """Whether the gateway has handed over to a process that somebody started by hand."""
        if self.process is None or self._handover.locked():
            return False
        return self.endpoint() is None and self._serving is self.process

    @property
    def has_predecessor(self) -> bool:
        """Whether an older process is still draining."""
        return any(process.code is None for process in self._draining)

    async def replace(self, python: str = sys.executable) -> None:
        """Hand over to a new process, which runs in the environment of `python`.

        Raises:
            HandoverError: The previous process is still serving, or is being restarted.
        """
        async with self._handover:
            await self._stop_excess_predecessors()
            command = self.command(python)
            self._cancel_restart()
            await self._wait_until_serving(self.process)
            try:
                successor = self._successor = self._spawn(command)
            except OSError as error:
                raise HandoverError(f"cannot be started: {error}") from None
            try:
                if not await self._wait_until_serving(successor):
                    raise HandoverError(
                        f"did not become ready within {HANDOVER_SECONDS:g} s"
                        if successor.code is None
                        else successor.describe_exit(self.log)
                    )
            except BaseException:
                successor.kill()
                raise
            finally:
                self._successor = None
            if self.process is not None:
                self.process.on_exit = lambda process: None
                self._draining.append(self.process)
            self._command = command
            self._watch(successor)

    async def _stop_excess_predecessors(self) -> None:
        """Make room for one more predecessor.

        A single stream keeps a replaced gateway running for minutes, so a series of handovers
        would otherwise exhaust the machine's memory.
        """
        limit = max_predecessors(effective_workers(self._directory.config), resources.memory())
        self._draining = [process for process in self._draining if process.code is None]
        while len(self._draining) >= limit:
            oldest = self._draining[0]
            _log.info("gateway: stopping the oldest draining process (pid %d)", oldest.pid)
            oldest.signal(signal.SIGTERM)
            await oldest.wait_or_kill(_PREDECESSOR_STOP_SECONDS)
            self._draining.remove(oldest)

    async def stop(self, number: int = signal.SIGTERM) -> None:
        """Drain the gateway, and cut its predecessors' long drains short."""
        # Without the lock, the exiting gateway would look `displaced`, and a successor that started
        # in the meantime would report to a closed listener.
        async with self._handover:
            for process in self._draining:
                process.signal(number)
            predecessors = (process.wait_or_kill(self.STOP_SECONDS) for process in self._draining)
            await asyncio.gather(super().stop(number), *predecessors)
            # An upgrade that sees its new gateway exit starts the previous one again.
            if self._listener is not None and self.process is None:
                self._listener.close()
                self._listener = None

    def kill(self) -> None:
        """End all drains at once. Call this during `stop`, or the gateway is started again."""
        for process in filter(None, (self.process, *self._draining)):
            process.kill()

    def reload(self) -> None:
        super().reload()
        if self._successor is not None:
            self._successor.signal(signal.SIGHUP)

    def export(self) -> dict[str, Any]:
        draining = [process.pid for process in self._draining if process.code is None]
        return {**super().export(), "draining": draining}

    def adopt(self, exported: Mapping[str, Any]) -> None:
        super().adopt(exported)
        self._adopted = False  # the gateway was upgraded before the supervisor
        if self.process is not None:
            self.process.ready = True
        self._command = self.command()
        self._draining = [Process(pid) for pid in exported["draining"]]
        self._locate_token_file()

    def _spawn(self, command: Sequence[str]) -> Process:
        self._locate_token_file()
        if self.process is None and self._token_file is not None:
            # After a reboot, a stale file could name the pid that the new process gets.
            self._token_file.unlink(missing_ok=True)
        self._listener = self._listener or ReadyListener(self._on_ready)
        env = {
            "NOTIFY_SOCKET": self._listener.address,
            DIRECTORY_VARIABLE: str(self._directory.root),
            **native_environment(self._directory),
            **workers_environment(self._directory.config),
        }
        # A gateway installs its SIGHUP handler before it reads any file.
        return Process.start(
            command, self.log, env=env, prepare=lambda: signal.signal(signal.SIGHUP, signal.SIG_IGN)
        )

    def _on_ready(self, pid: int) -> None:
        for process in (self.process, self._successor):
            if process is not None and process.pid == pid:
                process.ready = True

    def _on_exit(self, process: Process) -> None:
        if self._handover.locked():
            self.process = None  # its successor, or else `keep_running`, takes its place
        else:
            super()._on_exit(process)

    def _locate_token_file(self) -> None:
        # If the file is invalid, the gateway fails with a better message than we could give.
        with suppress(OSError, ValueError, LookupError, TypeError):
            config = self._directory.config
            state_dir = tomllib.loads(read_text(config))["state"]["dir"]
            self._token_file = config.parent / state_dir / FILE_NAME

    def _endpoint_of(self, process: Process) -> ApiEndpoint | None:
        if self._token_file is None or process.code is not None:
            return None
        for path in chain([self._token_file], _fallback_token_files()):
            with suppress(OSError, ValueError):
                document = json.loads(path.read_bytes())
                if document.get("pid") == process.pid:
                    self._serving = process
                    return ApiEndpoint(document["endpoint"], document["token"])
        return None

    async def _wait_until_serving(self, process: Process | None) -> bool:
        """Wait until a process has started to serve. Return False if it exits or is too slow."""
        deadline = time.monotonic() + HANDOVER_SECONDS
        while process is not None and process.code is None and time.monotonic() < deadline:
            if process.ready:
                self._endpoint_of(process)  # so that `displaced` notices when the token changes
                return True
            await wait_at_most(process.exited, 0.05)
        return False


class HostService(Service):
    """A tunneled host, which exits by itself once a newer process has taken over its tunnels."""

    _predecessors: Sequence[Process] = ()

    def retire(self) -> None:
        """Have the next `ensure` start a new process, while the current one still serves."""
        if self.process is not None:
            self.process.on_exit = lambda process: None
            running = (process for process in self._predecessors if process.code is None)
            self._predecessors = [*running, self.process]
            self.process = None

    async def ensure(self, command: Sequence[str]) -> None:
        if self._adopted:
            self.retire()
        self._adopted = False
        await super().ensure(command)

    async def stop(self, number: int = signal.SIGTERM) -> None:
        await super().stop(number)
        for process in self._predecessors:
            process.kill()


class MachineServices:
    """Implements `SupervisedServices`, and stops the processes in the right order."""

    def __init__(self, directory: MachineDirectory) -> None:
        self.gateway = GatewayService(directory)
        self._directory = directory
        self._services: dict[str, Service] = {GATEWAY: self.gateway}

    async def ensure(self, name: str, command: Sequence[str]) -> None:
        await self._service(name).ensure(command)

    async def stop(self, name: str) -> None:
        await self._service(name).stop()

    def reload(self, name: str) -> None:
        self._service(name).reload()

    def retire_host(self, name: str) -> None:
        service = self._service(name)
        assert isinstance(service, HostService)
        service.retire()

    def has_draining_gateway(self) -> bool:
        return self.gateway.has_predecessor

    async def replace_gateway(self) -> bool:
        try:
            await self.gateway.replace()
        except HandoverError as error:
            _log.warning("the new gateway process %s; keeping the previous process", error)
            return False
        return True

    async def restart_failed(self, machine: LocalMachine) -> None:
        """Probe the gateway, NATS and Valkey, and restart those that fail."""
        probes = {
            # NATS responds with its greeting. It would log an error for a client that sent nothing.
            NATS: Probe((machine.nats_local_address, machine.record.ports.nats), b"PING\r\n"),
            VALKEY: Probe(self._directory.valkey_socket, b"PING\r\n"),
        }
        if (api := self.gateway.endpoint()) is not None:
            probes[GATEWAY] = Probe(
                split_host_port(api.address),
                b"GET /healthz HTTP/1.0\r\n\r\n",
                failure=b"HTTP/1.0 503 ",
            )
        await asyncio.gather(
            *(self._service(name).restart_if_failed(probe) for name, probe in probes.items())
        )

    async def stop_servers(self) -> None:
        """Stop everything but the gateway. NATS stops last, because the others may use it."""
        # Together, because each host may take `STOP_SECONDS` while another one serves its app.
        await asyncio.gather(*map(self.stop, self._services.keys() - {GATEWAY, NATS}))
        if NATS in self._services:
            await self.stop(NATS)

    def errors(self) -> dict[str, str]:
        """Return the latest error of each process that keeps failing."""
        errors = {f"{name} process": service.error for name, service in self._services.items()}
        # The supervisor gives up as soon as a gateway that has never served has an `error`.
        errors[f"{GATEWAY} process"] = self.gateway.error or self.gateway.start_error
        return {name: error for name, error in errors.items() if error is not None}

    def logs(self) -> list[Path]:
        """Return the files to rotate, which may not exist."""
        outputs = [service.log for service in self._services.values()]
        return [*outputs, self._directory.log("access")]

    def export(self) -> dict[str, Any]:
        """Return the JSON fields with which the next supervisor continues. See `adopt`."""
        return {name: service.export() for name, service in self._services.items()}

    def adopt(self, exported: Mapping[str, Any]) -> None:
        for name, fields in exported.items():
            self._service(name).adopt(fields)

    def _service(self, name: str) -> Service:
        if name not in self._services:
            create = HostService if name.startswith(HOST_PREFIX) else Service
            self._services[name] = create(name, self._directory.log(name))
        return self._services[name]


def _fallback_token_files() -> Iterator[Path]:
    """Yield the files in scratch directories, where a gateway puts its token on a full disk."""
    if (runtime := scratch.runtime_directory()) is not None:
        yield from runtime.glob(f"{scratch.PREFIX}*/{FILE_NAME}")
    else:  # other users can write to the temporary directory too
        yield from (folder / FILE_NAME for folder in scratch.folders_in_use([os.geteuid()]))
