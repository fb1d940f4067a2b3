"""`smartgw serve`: runs a gateway until SIGTERM or Ctrl-C."""

import argparse
import asyncio
import gc
import importlib
import logging
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

lazy import uvloop

from smartgw import features
from smartgw.base import lazy_imports
from smartgw.base.os import notify
from smartgw.base.os.process_list import set_command_line
from smartgw.cli.worker import run_worker
from smartgw.client.errors import CommandError
from smartgw.client.parser import Command, argument
from smartgw.client.process import cancel_on_signal, log_to_stderr, rate_limit_loop_errors
from smartgw_hosts.system import on_shutdown_signal, raise_open_file_limit
from smartgw_hosts.tasks import Tasks
lazy from smartgw.app import SmartGateway
lazy from smartgw.base.os.memory import use_one_arena
lazy from smartgw.cli.config import load_config
lazy from smartgw.control.workers.launcher import ProcessLauncher
lazy from smartgw.settings.gateway import Settings
lazy from smartgw.settings.load import ConfigError
lazy from smartgw.transport.listeners import ListeningSocket, activated_sockets

EXAMPLES = """\
The file describes this machine, and SMARTGW_* environment variables override it. Validate it with
`smartgw config check`. Settings that all gateways share, such as base_domains, are changed with
`smartgw config set`. The gateway logs to stderr; configure the access log in [log].

SIGTERM or Ctrl-C starts a graceful shutdown, and a second signal stops the gateway immediately.
SIGHUP reloads the configuration and reopens the access log. systemd socket activation is
supported. If processes.handover_socket is set, the running gateway hands over to a new one.

examples:
  smartgw serve --config /etc/smartgw/smartgw.toml
  smartgw serve --config smartgw.toml --workers 4
  SMARTGW_LISTEN__HTTP=127.0.0.1:8081 smartgw serve --config smartgw.toml
"""

_log = logging.getLogger("smartgw")


def run(args: argparse.Namespace) -> int:
    # Record a SIGHUP that arrives during startup, which would otherwise kill the process.
    early_sighups: list[int] = []
    signal.signal(signal.SIGHUP, lambda number, _: early_sighups.append(number))
    gc.disable()  # imports leave little garbage, and `tune_for_traffic` enables it again
    env = dict(os.environ)
    if args.workers is not None:
        env["SMARTGW_PROCESSES__WORKERS"] = args.workers

    def read_settings() -> Settings:
        return load_config(args.config, env)

    try:
        settings = read_settings()
    except ConfigError as error:
        count = len(error.problems)
        raise CommandError(
            f"the configuration has {count} problem{'s' * (count != 1)}\n{error}"
        ) from None
    use_one_arena()  # before logging starts the first thread
    raise_open_file_limit()
    try:
        launcher = _fork_workers(settings, as_json=args.json)
        lazy_imports.install()  # only now, because a worker must not stop for an import
        log_to_stderr(settings.log.level, as_json=args.json, background=True)
        inherited_sockets = activated_sockets(os.environ, os.getpid())
        uvloop.run(
            _serve(
                settings,
                read_settings,
                inherited_sockets,
                early_sighups,
                launcher,
                require_ready=args.require_ready,
            )
        )
    except OSError as error:
        # For example, a port is in use, an address is not local, or a log cannot be opened.
        reason = error.strerror or str(error)
        detail = f": {error.filename}" if error.filename else ""
        raise CommandError(f"cannot start: {reason}{detail}") from None
    return 0


def _fork_workers(settings: Settings, *, as_json: bool) -> ProcessLauncher:
    """Fork the workers once their own modules are loaded, and before the control plane's are."""
    for module in _worker_modules(settings):
        importlib.import_module(module)
    parent = os.getpid()

    def run_fork() -> int:
        set_command_line("smartgw", "worker")
        return run_worker(parent, as_json=as_json)

    launcher = ProcessLauncher(as_json=as_json)
    launcher.fork(settings.processes.workers, run_fork)
    return launcher


def _worker_modules(settings: Settings) -> Iterator[str]:
    """Yield what every process would otherwise load into memory of its own."""
    yield "uvloop"
    yield "smartgw.proxy.worker.main"
    for path in sorted(Path(features.__path__[0]).glob("*/data/extension.py")):
        yield f"{features.__name__}.{path.parts[-3]}.data.extension"
    if settings.listen.https:
        yield "smartgw.features.certificates.data.store"


async def _serve(
    settings: Settings,
    read_settings: Callable[[], Settings],
    inherited_sockets: Sequence[ListeningSocket],
    early_sighups: Sequence[int],
    launcher: ProcessLauncher,
    *,
    require_ready: bool = False,
) -> None:
    """Run a gateway until it shuts down.

    `early_sighups` is not empty if SIGHUP arrived during startup.

    Raises:
        OSError: A listener or file cannot be opened.
    """
    cancel_on_signal()
    rate_limit_loop_errors(_log)
    gateway = SmartGateway(
        settings, launcher, activated=inherited_sockets, require_ready=require_ready
    )
    tasks = Tasks()

    reload_requested = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload_requested.set)
    if early_sighups:
        reload_requested.set()

    try:
        await gateway.start()
        launcher.lower_own_priority()
        sys.dont_write_bytecode = True  # a later import must not write to a stalled disk
        tasks.when(reload_requested, lambda: _reload(gateway, read_settings), name="file reload")
        on_shutdown_signal(lambda number: tasks.once(_drain(gateway, number), name="shutdown"))
        http = ", ".join((*settings.listen.http, *settings.listen.https))
        _log.info("serving on %s, internal %s", http, settings.listen.internal)
        notify.report_ready()
        await gateway.core.drain.ended.wait()
    except asyncio.CancelledError:
        _log.info("shutting down")
    finally:
        await gateway.stop()


async def _drain(gateway: SmartGateway, number: int) -> None:
    """Drain the gateway.

    The wait for load balancers is skipped after Ctrl-C, or if the gateway is not ready.
    """
    _log.info("shutting down")
    wait = number == signal.SIGTERM and gateway.core.readiness.check().ready
    await gateway.core.drain.begin(wait=wait, final=True)


async def _reload(gateway: SmartGateway, read_settings: Callable[[], Settings]) -> None:
    try:
        # Read the files in a thread, because a disk can stall.
        await gateway.reload(await asyncio.to_thread(read_settings))
    except (ConfigError, OSError) as error:
        _log.error(
            "the new configuration was rejected, so the current one stays active:\n%s", error
        )
        gateway.core.resolver.reject_file(str(error))


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--config",
            metavar="FILE",
            type=Path,
            help="configuration file (default: $SMARTGW_CONFIG)",
        ),
        argument(
            "--workers",
            metavar="N",
            help="number of worker processes (overrides processes.workers)",
        ),
        argument(
            "--require-ready",
            action="store_true",
            help="exit instead of replacing a ready gateway with one that is not ready",
        ),
        argument("--json", action="store_true", help="log JSON lines to stderr"),
    ),
    run=run,
)
