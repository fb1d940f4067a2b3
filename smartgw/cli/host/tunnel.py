"""`smartgw host --tunnel`: runs a host that connects out to the gateways."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from smartgw.base.build.extras import install_command
from smartgw.cli.host.access import report_started
from smartgw.cli.host.check import check_key, print_steps, upstream_servers
from smartgw.cli.host.install import install
from smartgw.cli.host.options import Host, Tunnel
from smartgw.cli.host.takeover import Takeover, service_directory
from smartgw.cli.host.token import watch_file
from smartgw.client.errors import CommandError
from smartgw.client.process import cancel_on_signal
from smartgw_hosts import keyfile, system
from smartgw_hosts.deploy.app_check import CheckResult, check_app
from smartgw_hosts.joining.identity import beside, pin_file_for
from smartgw_hosts.sidecar.upstream import AppPool
from smartgw_hosts.tasks import Tasks, first_of
from smartgw_hosts.text import trusting
from smartgw_hosts.tunnel.handshake import HandshakeReason
from smartgw_hosts.write_guard import WriteGuard
lazy from smartgw.base.os.memory import collect_old_garbage_early, tune_for_traffic
lazy from smartgw_hosts.tunnel.agent import Superseded, TunnelAgent, TunnelClient, TunnelOptions
lazy from smartgw_hosts.tunnel.dial import TunnelRefused

_log = logging.getLogger("smartgw.host")
_POLL_SECONDS = 0.02
_tasks = Tasks()


def run(host: Host) -> int:
    """Serve until a signal arrives or a newer process of this host takes over."""
    with command_errors():
        if host.options.check:
            return asyncio.run(print_steps(_steps(host), as_json=host.options.json))
        agent = _create_agent(host)  # also validates the options that a service will use
        if host.options.install:
            return install(host)
        app_names = ", ".join(ascii(app)[1:-1] for app in host.apps)
        serve(host, agent, f"host {host.id} of {app_names}")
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


def tunnel_options(host: Host) -> TunnelOptions:
    """Return how to reach the gateways. Raises OSError, ValueError or keyfile.KeyFileError."""
    tls = trusting(host.options.gateway_ca) if host.options.gateway_ca else None
    tunnel, cluster = _connection(host), host.options.cluster
    return {
        "gateways": tunnel.urls,
        "host_id": host.id,
        "identity": keyfile.load(host.key),
        "pin": tunnel.pins,
        "pin_file": pin_file_for(host.key),
        "tls": tls,
        "token": host.options.token_file or (host.join.secret if host.join else None),
        "cluster": cluster,
        "on_serving": None
        if host.options.check or host.options.source
        else partial(_report_soon, host),
        "insecure": host.options.insecure,
        "boot_file": beside(host.key, "boot"),
        "gateways_file": beside(host.key, "gateways"),
        "guard": WriteGuard(cluster, lambda: host.apps, host.options.gateway, tls)
        if host.options.gateway and cluster
        else None,
        "shutdown_timeout": host.options.shutdown_timeout,
        # Nobody would start a service or an agent again when the newer process stops.
        "outlast": bool(host.options.source or host.options.join_file),
    }


def _connection(host: Host) -> Tunnel:
    assert isinstance(host.connection, Tunnel)
    return host.connection


def _report_soon(host: Host, url: str) -> None:
    _tasks.once(report_started(host, url), name="start report")


def _create_agent(host: Host) -> TunnelAgent:
    """Create the tunnel agent. Raises OSError, ValueError or keyfile.KeyFileError."""
    try:
        # Imported lazily, because only tunnel hosts have the HTTP/2 library installed.
        from smartgw_hosts.tunnel.agent import TunnelAgent
    except ModuleNotFoundError as error:
        raise CommandError(f"{error.name} is missing: {install_command('tunnel')}") from None
    return TunnelAgent(
        handle_signals=False,
        to=(host.address.host, host.address.port),
        apps=host.apps,
        weight=host.options.weight,
        region=host.options.region,
        version=host.options.app_version,
        http2=host.options.http2,
        deployments=dict(host.options.deployment),
        provider=host.provider,
        **tunnel_options(host),
    )


def serve(host: Host, agent: TunnelClient, name: str) -> None:
    """Run the agent until it is stopped or superseded. `name` describes it in the log."""
    if system.IS_LINUX:
        tune_for_traffic()
        if host.options.source:
            collect_old_garbage_early()  # an agent may be probing thousands of stopped apps
    with asyncio.Runner(loop_factory=_new_event_loop) as runner:
        runner.run(_serve(host, agent, name))


def _new_event_loop() -> asyncio.AbstractEventLoop:
    try:
        import uvloop
    except ImportError:  # the extras install it only on platforms that it has wheels for
        return system.new_event_loop()
    return uvloop.new_event_loop()


async def _serve(host: Host, agent: TunnelClient, name: str) -> None:
    if host.options.insecure:
        _log.warning("--insecure: tunnel traffic without TLS can be read and modified in transit")
    cancel_on_signal()
    pool = agent.pool if isinstance(agent.pool, AppPool) else None
    with suppress(asyncio.CancelledError):
        async with Takeover(host, pool, agent.drain) as takeover, agent:
            _log.info("%s: dialing %s", name, ", ".join(_connection(host).urls))
            while takeover.has_predecessor and not agent.tunnels:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_SECONDS)
            await takeover.complete(is_serving=pool is None or pool.ready)
            try:
                async with takeover.in_charge():
                    await _wait(host, agent, takeover)
                agent.hand_over()
                takeover.retire()
            except Superseded as superseded:
                # Exit with status 0. Otherwise a supervisor would restart this process, which would
                # take the tunnels back from its replacement.
                _log.warning("%s; exiting", superseded)
            finally:
                _log.info("shutting down: waiting for in-flight requests to finish")


async def _wait(host: Host, agent: TunnelClient, takeover: Takeover) -> None:
    """Return once this process has been replaced. Raises Superseded, Replaced or CommandError."""
    endings = [agent.wait(), takeover.wait_until_replaced()]
    # A service gets a new token together with a new process, which this one must not compete with.
    follows_token = host.options.source and service_directory(host) is None
    if follows_token and host.options.join_file and host.join:
        endings.append(watch_file(host.options.join_file, host.join))
    elif host.join and not (host.options.source or host.options.join_file):
        # Services and agents keep trying, because their supervisor would only restart them.
        endings.append(_fail_on_unusable_token(agent))
    await first_of(*endings)


async def _fail_on_unusable_token(agent: TunnelClient) -> None:
    await agent.wait_for_unusable_token()
    raise CommandError(
        "the join token is used up or has expired; get a new command from the dashboard or from: "
        "smartgw invite host --app APP"
    )


async def _steps(host: Host) -> AsyncGenerator[CheckResult]:
    """Yield the result of each check. The caller stops after the first failure."""
    for server in upstream_servers(host):
        yield await check_app(server, http2=host.options.http2)
    yield check_key(host)
    async for result in check_tunnels(host, _create_agent(host)):
        yield result


async def check_tunnels(host: Host, agent: TunnelClient) -> AsyncGenerator[CheckResult]:
    """Yield whether the gateways accept this host's tunnels."""
    if host.join:  # a token also lists addresses that only some hosts can reach
        yield await _check_tunnel(agent, None, _connection(host).urls[0])
    else:
        for number, url in enumerate(_connection(host).urls):
            yield await _check_tunnel(agent, number, url)


async def _check_tunnel(agent: TunnelClient, number: int | None, url: str) -> CheckResult:
    """Check whether a gateway accepts this host's tunnels."""
    try:
        await agent.attempt(number)
    except TunnelRefused as refused:
        url = agent.attempted_url
        if refused.reason == HandshakeReason.SUPERSEDED_BOOT:
            return CheckResult("tunnel", f"{url} accepts this host, which is already running")
        fix = refused.fix or "try again, or look up the reason in docs/reference/hosts.md"
        return CheckResult("tunnel", f"{url} rejected the tunnel: {refused}", fix)
    except OSError as error:
        text = str(error) or "timed out"
        return CheckResult("tunnel", f"{url}: {text}", "check --tunnel, --pin and HTTPS_PROXY")
    return CheckResult("tunnel", f"{agent.attempted_url} accepts this host")
