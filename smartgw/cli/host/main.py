"""`smartgw host`: runs the sidecar.

Options come from the command line, from SMARTGW_HOST_* variables, or from a join token.
"""

import argparse
from contextlib import suppress
from dataclasses import replace

from smartgw.cli.host import arguments, conflicts, containers, direct, service, token, tunnel
from smartgw.cli.host.options import Direct, Options
from smartgw.cli.host.resolve import resolve
from smartgw.cli.host.uninstall import uninstall
from smartgw.client.errors import CommandError
from smartgw.client.process import log_to_stderr
from smartgw_hosts import system


def run(args: argparse.Namespace) -> int:
    options = arguments.parse(args)
    while True:
        with suppress(token.Replaced):
            return _start(options)


def _start(options: Options) -> int:
    if not system.IS_LINUX:
        _reject_linux_options(options)
    if options.join and options.join_file:
        options.usage_error("pass either --join or --join-file")
    if options.join_file:
        options = replace(options, join=token.read_file(options, options.join_file))
    if options.install or options.uninstall:
        service.require_systemd(options)
    if options.uninstall:
        return uninstall(options.uninstall)
    changes_checks = options.skip_checks or options.skip_comparison
    if not options.install and (changes_checks or "deploy-timeout" in dict(options.given)):
        options.usage_error("--skip-checks, --skip-comparison and --deploy-timeout need --install")
    # A service or a supervisor names both files. Its host was checked when it was set up.
    is_managed = bool(options.join_file and options.key and not options.install)
    host = resolve(options)
    # A source explains in a warning why it cannot list containers.
    check_level = "warning" if options.source else "error"
    log_to_stderr(check_level if options.check else "info", as_json=options.json)
    system.raise_open_file_limit()
    if host.provider is None:
        return containers.run(host)
    if not options.install:  # the service has its own user, who must own the file
        file = host.key.with_name(f"{host.key.name}.loopback")
        host.provider.loopbacks.load(file, saves=not options.check)
    if host.join and not (options.check or is_managed):
        with tunnel.command_errors():
            conflicts.check(host)
    if isinstance(host.connection, Direct):
        return direct.run(host, host.connection)
    return tunnel.run(host)


def _reject_linux_options(options: Options) -> None:
    if options.source in ("docker", "kubernetes"):
        raise CommandError(
            "the agent needs Linux to reach containers; run it as a container, or publish the "
            "app's port and run: smartgw host PORT"
        )
    if options.install or options.uninstall:
        raise CommandError(
            "--install and --uninstall need Linux with systemd; run the host without them, in a "
            "terminal or from launchd or Task Scheduler"
        )


COMMAND = arguments.COMMAND._replace(run=run)
DOCKER = arguments.DOCKER._replace(run=run)
DIRECTORY = arguments.DIRECTORY._replace(run=run)
KUBERNETES = arguments.KUBERNETES._replace(run=run)
