"""Runs a host that gateways connect to."""

import asyncio
import logging
import socket
import time
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any

from smartgw.cli.host import service, token, tunnel
from smartgw.cli.host.access import report_started
from smartgw.cli.host.arguments import DEFAULT_LISTEN, listener
from smartgw.cli.host.check import check
from smartgw.cli.host.install import install
from smartgw.cli.host.options import Direct, Host
from smartgw.cli.host.takeover import Takeover, service_directory
from smartgw.client.errors import CommandError
from smartgw.client.process import cancel_on_signal
from smartgw_hosts import keyfile, system
from smartgw_hosts.agent import HostAgent
from smartgw_hosts.joining.client import describe_failure
from smartgw_hosts.joining.identity import pin_file_for
from smartgw_hosts.joining.renewal import Renewal
from smartgw_hosts.protocol.addresses import Address
from smartgw_hosts.sidecar.server import Sidecar
from smartgw_hosts.tasks import Tasks, first_of
from smartgw_hosts.text import read_text, trusting
from smartgw_hosts.tunnel.dial import TunnelRefused

_POLL_INTERVAL = 0.2
_PORT_POLL_INTERVAL = 0.01
_PORT_SECONDS = 10.0

_log = logging.getLogger("smartgw.host")


def run(host: Host, direct: Direct) -> int:
    if host.options.check:
        return asyncio.run(check(host, direct, lambda: _create_host(host, direct)))
    with tunnel.command_errors():
        agent, sidecar = _create_host(host, direct)
    try:
        if host.options.install:
            if direct.listen.port != _installed_port(service.Service(host.id)):
                _require_free_port(direct.listen)
            return install(host)
        with asyncio.Runner(loop_factory=system.new_event_loop) as runner:
            new_address = runner.run(_serve(sidecar, agent, host, direct))
    except OSError as error:
        reason = error.strerror or str(error)
        raise CommandError(f"cannot listen on {direct.listen.authority}: {reason}") from None
    if new_address is None:
        return 0
    direct = replace(direct, announce=new_address)
    return run(replace(host, connection=direct), direct)


def _installed_port(installed: service.Service) -> int | None:
    """Return the port that a service listens on, if there is one."""
    options = dict(installed.options()) if installed.unit.exists() else {}
    is_direct = "listen" in options or "announce" in options
    return listener(options.get("listen", DEFAULT_LISTEN)).port if is_direct else None


def _is_free(listen: Address) -> bool:
    try:
        _require_free_port(listen)
    except OSError:
        return False
    return True


def _require_free_port(listen: Address) -> None:
    """Raise OSError if the address cannot be bound."""
    family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
    socket.create_server((listen.host, listen.port), family=family).close()


async def _serve(sidecar: Sidecar, agent: HostAgent, host: Host, direct: Direct) -> str | None:
    """Listen and announce the host. On shutdown, withdraw it and drain in-flight requests.

    Returns:
        The URL to announce instead, if the machine's address has changed.

    Raises:
        OSError: The sidecar could not start.
    """
    cancel_on_signal()
    with suppress(asyncio.CancelledError):
        async with (
            Takeover(host, sidecar.pool, sidecar.drain) as takeover,
            AsyncExitStack() as stack,
        ):
            await _start(stack, sidecar, agent, direct, takeover)
            apps = ", ".join(ascii(app)[1:-1] for app in agent.description.apps)
            text = "host for %s: listening on %s, forwarding to %s, announced as %s"
            _log.info(text, apps, direct.listen.authority, host.address, direct.announce)
            tasks = Tasks()
            tasks.once(_report_when_verified(sidecar, agent, host), name="start report")
            try:
                async with takeover.in_charge():
                    if new_address := await _wait(host, direct, takeover):
                        return new_address
                await _hand_over(sidecar, agent, takeover)
            finally:
                await tasks.stop()
                _log.info("shutting down: waiting for in-flight requests to finish")
    return None


async def _start(
    stack: AsyncExitStack, sidecar: Sidecar, agent: HostAgent, direct: Direct, takeover: Takeover
) -> None:
    """Listen and announce the host, in the order that lets it take over from a running process."""
    if not takeover.has_predecessor:
        await stack.enter_async_context(sidecar)
        await _first_check_in(agent.renewal)
        await stack.enter_async_context(agent)
        return
    await _first_check_in(agent.renewal)
    if not (takeover.shares_port or _is_free(direct.listen)):
        # The old process leaves first. Gateways hold new requests for this moment.
        await takeover.complete(is_serving=False)
        deadline = time.monotonic() + _PORT_SECONDS
        while not _is_free(direct.listen) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_PORT_POLL_INTERVAL)
    await stack.enter_async_context(sidecar)
    if takeover.shares_port:
        # Gateways reconnect when they hear of a new process, and must then reach only this one.
        await takeover.complete(is_serving=False)
    await stack.enter_async_context(agent)
    # At another port, the old process serves until a gateway has verified this one.
    while not takeover.is_complete and sidecar.pool.ready and agent.responder.signed_at is None:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_INTERVAL)
    await takeover.complete(is_serving=False)


async def _wait(host: Host, direct: Direct, takeover: Takeover) -> str | None:
    """Return the machine's new URL if it changes, or None once this process has been replaced."""
    if direct.detects_address and host.join:
        return await first_of(takeover.wait_until_replaced(), token.next_address(host.join, direct))
    await takeover.wait_until_replaced()
    return None


async def _hand_over(sidecar: Sidecar, agent: HostAgent, takeover: Takeover) -> None:
    """Leave new connections to the process that has replaced this one."""
    if takeover.must_free_port:
        await agent.leave()
    else:
        await agent.hand_over()
    await sidecar.hand_over()
    takeover.retire()


async def _first_check_in(renewal: Renewal | None) -> None:
    """Raise CommandError if a gateway rejects the host for a reason that needs the operator."""
    if renewal is None:
        return
    try:
        await renewal.check_in()
    except (OSError, TunnelRefused) as error:
        if isinstance(error, TunnelRefused) and error.fix:
            raise CommandError(describe_failure(error)) from None


async def _report_when_verified(sidecar: Sidecar, agent: HostAgent, host: Host) -> None:
    """Print a joined host's URL once its app is up and a gateway has verified the host."""
    if agent.renewal is None:
        return
    await _wait_for_app(sidecar)
    while True:
        if agent.responder.signed_at is not None:
            return await report_started(host, agent.renewal.app_url)
        await asyncio.sleep(_POLL_INTERVAL)


async def _wait_for_app(sidecar: Sidecar) -> None:
    """Wait until the app is up. In the meantime, the sidecar logs why it is unavailable."""
    while True:
        if sidecar.pool.first_result.is_set() and sidecar.pool.ready:
            return
        await asyncio.sleep(_POLL_INTERVAL)


def _create_host(host: Host, direct: Direct) -> tuple[HostAgent, Sidecar]:
    """Create the agent and the sidecar.

    Raises:
        OSError: A file cannot be read.
        ValueError: A file is invalid.
    """
    agent = _create_agent(host, direct)
    listen = direct.listen

    def report(up: bool) -> None:
        agent.update(ready=up, reason=sidecar.pool.reason)

    sidecar = Sidecar(
        agent.responder,
        (listen.host, listen.port),
        (host.address.host, host.address.port),
        raw=host.options.raw,
        http2=host.options.http2,
        guard=agent.guard,
        on_app=report,
        deployments=dict(host.options.deployment),
        provider=host.provider,
        reuse_port=service_directory(host) is not None,
        shutdown_timeout=host.options.shutdown_timeout,
        has_substitute=None if agent.renewal is None else agent.renewal.has_substitute,
    )
    return agent, sidecar


def _create_agent(host: Host, direct: Direct) -> HostAgent:
    """Create the host agent.

    Raises:
        OSError: A file cannot be read.
        ValueError: A file is invalid.
    """
    key = host.key
    gateway_tls = trusting(host.options.gateway_ca) if host.options.gateway_ca else None
    removes_version = host.provider is not None and host.provider.removes_version
    description: dict[str, Any] = {
        "weight": host.options.weight,
        "region": host.options.region,
        "version": host.options.app_version,
        "http2": host.options.http2,
        "one_spelling": not (host.options.deployment or removes_version),
    }
    if host.join:
        return HostAgent.join(
            host.join,
            address=direct.announce,
            apps=host.apps,
            host_id=host.id,
            key_file=key,
            gateway_tls=gateway_tls,
            handle_signals=False,
            **description,
        )
    return HostAgent(
        cluster=direct.cluster,
        host_id=host.id,
        identity=keyfile.load(key),
        address=direct.announce,
        apps=host.apps,
        nats_servers=direct.nats,
        nkey_seed=read_text(host.options.nats_nkey) if host.options.nats_nkey else None,
        tls=trusting(host.options.nats_ca) if host.options.nats_ca else None,
        boot_file=key.with_name(f"{key.name}.boot"),
        pin=host.options.pin,
        pin_file=pin_file_for(key),
        remote_pin=host.options.remote_pin,
        gateways=() if host.options.raw or host.options.http2 else host.options.gateway,
        gateway_tls=gateway_tls,
        handle_signals=False,
        **description,
    )
