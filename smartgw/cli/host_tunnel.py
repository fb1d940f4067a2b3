"""`smartgw host --tunnel`: a host that dials the gateways, because nobody can dial it (13.1)."""

import argparse
import asyncio
import logging
import os
import ssl
from collections.abc import AsyncGenerator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from smartgw.cli import CommandError
from smartgw.cli.host_check import CheckResult, check_app, check_key, tell
from smartgw.cli.process import cancel_on_signal
from smartgw.installation.extras import install_command
from smartgw_hosts import keyfile
from smartgw_hosts.tunnel.opening import OpeningFault
from smartgw_hosts.tunnel.tokens import JoinString
from smartgw_hosts.write_guard import WriteGuard

if TYPE_CHECKING:
    from smartgw_hosts.tunnel.agent import TunnelAgent

_NEEDED = ("app", "to", "id", "key")

_log = logging.getLogger("smartgw.host")


def complete(args: argparse.Namespace) -> None:
    """Add missing options from the join string. Usage errors exit."""
    args.token = None
    if args.join:
        _join(args, args.join)
    missing = [f"--{name}" for name in _NEEDED if not getattr(args, name)]
    if missing:
        args.usage_error(f"needed with --tunnel: {', '.join(missing)}")
    if args.raw:
        args.usage_error("--raw does not go with --tunnel: requests come as HTTP/2, not as bytes")
    if args.gateway and not args.cluster:
        args.usage_error("--gateway needs --cluster, to know which writes are this cluster's")


def _join(args: argparse.Namespace, joining: JoinString) -> None:
    args.tunnel = args.tunnel or [joining.url]
    args.pin = args.pin or joining.pin
    args.app = args.app or [app for app in joining.apps if "*" not in app]
    args.token = joining.token
    token_id = joining.token.partition(".")[0]
    state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
    args.key = args.key or state / f"smartgw/{token_id}.seed"
    try:
        # The first start enrols the key, and all later ones need it.
        keyfile.make_folder(args.key)
        identity = keyfile.load(args.key) if args.key.exists() else keyfile.generate(args.key)
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None
    args.id = args.id or f"{joining.prefix or 'host-'}{identity.public_key.key_id}"


def run(args: argparse.Namespace) -> int:
    """Serve until a signal, or until a newer process of this host takes over."""
    try:
        if args.check:
            return asyncio.run(tell(_steps(args), as_json=args.json))
        asyncio.run(_serve(args))
    except OSError as error:
        raise CommandError(f"{error.filename}: cannot be read ({error.strerror})") from None
    except (ValueError, keyfile.KeyFileError) as error:
        raise CommandError(str(error)) from None
    return 0


def _agent(args: argparse.Namespace) -> "TunnelAgent":
    """Return the agent. Raises OSError, ValueError, keyfile.KeyFileError."""
    try:
        # Late, for it needs the library of HTTP/2, which other hosts do not have.
        from smartgw_hosts.tunnel.agent import TunnelAgent
    except ModuleNotFoundError as error:
        raise CommandError(f"{error.name} is missing: {install_command('tunnel')}") from None
    tls = ssl.create_default_context(cafile=args.gateway_ca) if args.gateway_ca else None
    apps: list[str] = args.app
    return TunnelAgent(
        gateways=args.tunnel,
        to=(args.to.host, args.to.port),
        apps=apps,
        host_id=args.id,
        identity=keyfile.load(args.key),
        pin=args.pin,
        tls=tls,
        token=args.token_file or args.token,
        insecure=args.insecure,
        weight=args.weight,
        region=args.region,
        version=args.app_version,
        boot_file=args.key.with_name(f"{args.key.name}.boot"),
        guard=WriteGuard(args.cluster, lambda: apps, args.gateway, tls) if args.gateway else None,
        http2=args.http2,
        deployments=dict(args.deployment or ()),
        provider=args.provider,
    )


async def _serve(args: argparse.Namespace) -> None:
    agent = _agent(args)
    from smartgw_hosts.tunnel.agent import Superseded

    if args.insecure:
        _log.warning("--insecure: others can read and change what gateways send without TLS")
    cancel_on_signal()
    with suppress(asyncio.CancelledError):
        async with agent:
            named = ", ".join(ascii(app)[1:-1] for app in args.app)
            _log.info("host %s of %s: dialling %s", args.id, named, ", ".join(args.tunnel))
            try:
                await agent.wait()
            except Superseded as superseded:
                # No failure: started again, it would take the tunnels back.
                _log.warning("%s, so this one ends", superseded)
            finally:
                _log.info("leaving, then finishing what is in flight")


async def _steps(args: argparse.Namespace) -> AsyncGenerator[CheckResult, None]:
    """Yield the result of each step to a working host. The caller stops after the first failure."""
    yield await check_app(args.to, http2=args.http2)
    yield check_key(args)
    agent = _agent(args)
    for number, url in enumerate(args.tunnel):
        yield await _attempt(agent, number, url)


async def _attempt(agent: "TunnelAgent", number: int, url: str) -> CheckResult:
    """Check whether a gateway takes this host's tunnels."""
    from smartgw_hosts.tunnel.dial import TunnelRefused

    try:
        await agent.attempt(number)
    except TunnelRefused as refused:
        if refused.reason == OpeningFault.SUPERSEDED_BOOT:
            return CheckResult("tunnel", f"{url} accepts this host, which runs already")
        remedy = refused.remedy or "try again; docs/tunnels.md has all refusals"
        return CheckResult("tunnel", f"{url} answers {refused}", remedy)
    except OSError as error:
        text = str(error) or "does not answer in time"
        return CheckResult("tunnel", f"{url}: {text}", "see --tunnel, --pin and HTTPS_PROXY")
    return CheckResult("tunnel", f"{url} accepts this host")
