"""`smartgw host --tunnel`: runs a host that connects out to the gateways."""

import argparse
import asyncio
import logging
import ssl
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from smartgw.base.build.extras import install_command
from smartgw.cli.host import deploy, service
from smartgw.cli.host.access import report_started
from smartgw.cli.host.check import check_key, print_steps, upstream_servers
from smartgw.cli.host.token import watch_file
from smartgw.client.errors import CommandError
from smartgw.client.process import cancel_on_signal
from smartgw_hosts import keyfile, system
from smartgw_hosts.joining.identity import beside, pin_file_for
from smartgw_hosts.sidecar.app_check import CheckResult, check_app
from smartgw_hosts.tasks import cancel_and_wait, spawn
from smartgw_hosts.tunnel.handshake import HandshakeReason
from smartgw_hosts.write_guard import WriteGuard

if TYPE_CHECKING:
    from smartgw_hosts.tunnel.agent import TunnelAgent, TunnelClient, TunnelOptions

_log = logging.getLogger("smartgw.host")
_reports: set[asyncio.Task[None]] = set()


def fill_missing_options(args: argparse.Namespace) -> None:
    """Fill in missing options from the join token, exiting on usage errors."""
    args.token = None
    if args.join:
        args.tunnel = args.join.urls
        args.pin = args.join.pins
        args.token = args.join.secret
    required = ("id", "key") if args.source else ("app", "to", "id", "key")
    missing = [f"--{name}" for name in required if not getattr(args, name)]
    if missing:
        args.usage_error(f"--tunnel also requires: {', '.join(missing)}")
    if args.raw:
        args.usage_error(
            "--raw cannot be used with --tunnel, because tunnels carry HTTP/2 requests instead "
            "of raw bytes"
        )
    if args.gateway and not args.cluster:
        args.usage_error("--gateway needs --cluster to determine which writes this cluster owns")


def run(args: argparse.Namespace) -> int:
    """Serve until a signal arrives or a newer process of this host takes over."""
    with command_errors():
        if args.check:
            return asyncio.run(print_steps(_steps(args), as_json=args.json))
        agent = _create_agent(args)  # also validates the options that a service will use
        if args.install:
            return service.install(args)
        app_names = ", ".join(ascii(app)[1:-1] for app in args.app)
        serve(args, agent, f"host {args.id} of {app_names}")
    return 0


@contextmanager
def command_errors() -> Iterator[None]:
    """Convert the errors of unreadable files and invalid options to a CommandError."""
    try:
        yield
    except OSError as error:
        raise CommandError(f"{error.filename}: cannot read the file ({error.strerror})") from None
    except (ValueError, keyfile.KeyFileError) as error:
        raise CommandError(str(error)) from None


def tunnel_options(args: argparse.Namespace) -> "TunnelOptions":
    """Return how to reach the gateways. Raises OSError, ValueError or keyfile.KeyFileError."""
    tls = ssl.create_default_context(cafile=args.gateway_ca) if args.gateway_ca else None
    apps: list[str] = args.app or []
    return {
        "gateways": args.tunnel,
        "host_id": args.id,
        "identity": keyfile.load(args.key),
        "pin": args.pin,
        "pin_file": pin_file_for(args.key),
        "tls": tls,
        "token": args.token_file or args.token,
        "cluster": args.cluster,
        "on_serving": None if args.check or args.source else partial(_report_soon, args),
        "insecure": args.insecure,
        "boot_file": beside(args.key, "boot"),
        "gateways_file": beside(args.key, "gateways"),
        "guard": WriteGuard(args.cluster, lambda: apps, args.gateway, tls)
        if args.gateway
        else None,
        "shutdown_timeout": args.shutdown_timeout,
        # Nobody would start a service or an agent again when the newer process stops.
        "outlast": bool(args.source or args.join_file),
    }


def _report_soon(args: argparse.Namespace, url: str) -> None:
    spawn(_reports, report_started(args, url), name="smartgw-host-report")


def _create_agent(args: argparse.Namespace) -> "TunnelAgent":
    """Create the tunnel agent. Raises OSError, ValueError or keyfile.KeyFileError."""
    try:
        # Imported lazily, because only tunnel hosts have the HTTP/2 library installed.
        from smartgw_hosts.tunnel.agent import TunnelAgent
    except ModuleNotFoundError as error:
        raise CommandError(f"{error.name} is missing: {install_command('tunnel')}") from None
    return TunnelAgent(
        handle_signals=False,
        to=(args.to.host, args.to.port),
        apps=args.app,
        weight=args.weight,
        region=args.region,
        version=args.app_version,
        http2=args.http2,
        deployments=dict(args.deployment or ()),
        provider=args.provider,
        pool=deploy.switchable_pool(args),
        **tunnel_options(args),
    )


def serve(args: argparse.Namespace, agent: "TunnelClient", name: str) -> None:
    """Run the agent until it is stopped or superseded. `name` describes it in the log."""
    if system.IS_LINUX:
        from smartgw.base.os.memory import tune_for_traffic

        tune_for_traffic()
    with asyncio.Runner(loop_factory=_new_event_loop) as runner:
        runner.run(_serve(args, agent, name))


def _new_event_loop() -> asyncio.AbstractEventLoop:
    try:
        import uvloop
    except ImportError:  # the extras install it only on platforms that it has wheels for
        return system.new_event_loop()
    return uvloop.new_event_loop()


async def _serve(args: argparse.Namespace, agent: "TunnelClient", name: str) -> None:
    from smartgw_hosts.tunnel.agent import Superseded

    if args.insecure:
        _log.warning("--insecure: tunnel traffic without TLS can be read and modified in transit")
    cancel_on_signal()
    with suppress(asyncio.CancelledError):
        async with agent, deploy.locally_reachable(args, agent.pool):
            _log.info("%s: dialing %s", name, ", ".join(args.tunnel))
            try:
                await _wait(args, agent)
            except Superseded as superseded:
                # Exit with status 0. Otherwise a supervisor would restart this process, which would
                # take the tunnels back from its replacement.
                _log.warning("%s; exiting", superseded)
            finally:
                _log.info("shutting down: waiting for in-flight requests to finish")


async def _wait(args: argparse.Namespace, agent: "TunnelClient") -> None:
    """Wait for the agent to end. Raises Superseded, Replaced or CommandError."""
    tasks = [asyncio.create_task(agent.wait())]
    if args.source and args.join_file:
        tasks.append(asyncio.create_task(watch_file(args)))
    elif args.join and not (args.source or args.join_file):
        # Services and agents keep trying, because their supervisor would only restart them.
        tasks.append(asyncio.create_task(_fail_on_unusable_token(agent)))
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        await cancel_and_wait(*tasks)


async def _fail_on_unusable_token(agent: "TunnelClient") -> None:
    await agent.wait_for_unusable_token()
    raise CommandError(
        "the join token is used up or has expired; get a new command from the dashboard or from: "
        "smartgw invite host --app APP"
    )


async def _steps(args: argparse.Namespace) -> AsyncGenerator[CheckResult, None]:
    """Yield the result of each check. The caller stops after the first failure."""
    for server in upstream_servers(args):
        yield await check_app(server, http2=args.http2)
    yield check_key(args)
    async for result in check_tunnels(args, _create_agent(args)):
        yield result


async def check_tunnels(
    args: argparse.Namespace, agent: "TunnelClient"
) -> AsyncGenerator[CheckResult, None]:
    """Yield whether the gateways accept this host's tunnels."""
    if args.join:  # a token also lists addresses that only some hosts can reach
        yield await _check_tunnel(agent, None, args.tunnel[0])
    else:
        for number, url in enumerate(args.tunnel):
            yield await _check_tunnel(agent, number, url)


async def _check_tunnel(agent: "TunnelClient", number: int | None, url: str) -> CheckResult:
    """Check whether a gateway accepts this host's tunnels."""
    from smartgw_hosts.tunnel.dial import TunnelRefused

    try:
        await agent.attempt(number)
    except TunnelRefused as refused:
        url = agent.attempted_url
        if refused.reason == HandshakeReason.SUPERSEDED_BOOT:
            return CheckResult("tunnel", f"{url} accepts this host, which is already running")
        fix = refused.fix or "try again, or look up the reason in docs/features/tunnels.md"
        return CheckResult("tunnel", f"{url} rejected the tunnel: {refused}", fix)
    except OSError as error:
        text = str(error) or "timed out"
        return CheckResult("tunnel", f"{url}: {text}", "check --tunnel, --pin and HTTPS_PROXY")
    return CheckResult("tunnel", f"{agent.attempted_url} accepts this host")
