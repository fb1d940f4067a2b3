"""`smartgw host --tunnel`: runs a host that connects out to the gateways (13.1)."""

import argparse
import asyncio
import hashlib
import json
import logging
import os
import socket
import ssl
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from smartgw.base.build.extras import install_command
from smartgw.cli.errors import CommandError
from smartgw.cli.process import cancel_on_signal
from smartgw.commands.host.check import (
    CheckResult,
    check_app,
    check_key,
    print_steps,
    upstream_servers,
)
from smartgw.commands.host.join import to_label
from smartgw.features.hosts.tokens import JoinString
from smartgw_hosts import keyfile
from smartgw_hosts.tunnel.handshake import HandshakeReason
from smartgw_hosts.tunnel.pins import state_directory
from smartgw_hosts.write_guard import WriteGuard

if TYPE_CHECKING:
    from smartgw_hosts.tunnel.agent import TunnelAgent

_REQUIRED_OPTIONS = ("app", "to", "id", "key")

_log = logging.getLogger("smartgw.host")


def fill_missing_options(args: argparse.Namespace) -> None:
    """Fill in missing options from the join string, exiting on usage errors."""
    args.token = None
    if args.join:
        _join(args, args.join)
    missing = [f"--{name}" for name in _REQUIRED_OPTIONS if not getattr(args, name)]
    if missing:
        args.usage_error(f"--tunnel also requires: {', '.join(missing)}")
    if args.raw:
        args.usage_error(
            "--raw cannot be used with --tunnel, because tunnels carry HTTP/2 requests instead "
            "of raw bytes"
        )
    if args.gateway and not args.cluster:
        args.usage_error("--gateway needs --cluster to determine which writes this cluster owns")


def _join(args: argparse.Namespace, join_string: JoinString) -> None:
    args.tunnel = args.tunnel or [join_string.url]
    args.pin = args.pin or join_string.pins
    args.app = args.app or [app for app in join_string.apps if "*" not in app]
    args.token = join_string.token
    if join_string.cluster and args.cluster not in (None, join_string.cluster):
        args.usage_error(
            f'the join string is for cluster "{join_string.cluster}", not "{args.cluster}"; create '
            f"one for that cluster with: smartgw join-tokens create --cluster {args.cluster} "
            "--app APP"
        )
    args.cluster = args.cluster or join_string.cluster or None
    try:
        args.key = args.key or _default_key(join_string, str(args.to))
        # The first start enrolls the key and the ID, and later starts must reuse both.
        id_file = args.key.with_name(f"{args.key.name}.id")
        if not args.key.exists():
            keyfile.make_folder(args.key)
            key_id = keyfile.generate(args.key).public_key.key_id
            machine = to_label(socket.gethostname().partition(".")[0]) or "host"
            id_file.write_text(f"{machine}-{key_id[:8]}\n")
        key_id = keyfile.load(args.key).public_key.key_id
        if not args.id and not join_string.prefix and id_file.exists():
            args.id = id_file.read_text().strip()
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}; use --key FILE") from None
    args.id = args.id or f"{join_string.prefix or 'host-'}{key_id}"


def _default_key(join_string: JoinString, upstream: str) -> Path:
    """Return the default key file of a joining host. Raises OSError or keyfile.KeyFileError.

    The file is named after the cluster, apps and upstream, so that a new join string reuses the
    same host identity. A symlink named after the token still finds the file when the app moves to
    another port.
    """
    link = state_directory() / f"{join_string.token.partition('.')[0]}.seed"
    fingerprint = json.dumps(
        [join_string.cluster, sorted(join_string.apps), join_string.prefix, upstream]
    )
    keyfile.make_folder(link)
    with suppress(FileExistsError):
        link.symlink_to(f"host-{hashlib.sha256(fingerprint.encode()).hexdigest()[:16]}.seed")
    return link.resolve()


def _pin_file(key: Path) -> Path | None:
    """Return the file for learned cluster keys, or None for the default in the state directory."""
    sibling = key.with_name(f"{key.name}.pins")
    return sibling if sibling.exists() or os.access(key.parent, os.W_OK) else None


def _print_url(args: argparse.Namespace, url: str) -> None:
    if not url:
        app = ascii(args.app[0])[1:-1]
        fix = f"smartgw apps set {app} --label NAME"
        _log.info(
            "%s is ready and has no public URL, as expected for an internal app such as a "
            "catalog's deployment. If it should be public but has no hostname, run: %s",
            app,
            fix,
        )
        return
    result = {"app_id": args.app[0], "host_id": args.id, "urls": [url]}
    with suppress(BrokenPipeError):  # the app is served even if nobody reads the output
        print(json.dumps(result) if args.json else url, flush=True)


def run(args: argparse.Namespace) -> int:
    """Serve until a signal arrives or a newer process of this host takes over."""
    try:
        if args.check:
            return asyncio.run(print_steps(_steps(args), as_json=args.json))
        asyncio.run(_serve(args))
    except OSError as error:
        raise CommandError(f"{error.filename}: cannot read the file ({error.strerror})") from None
    except (ValueError, keyfile.KeyFileError) as error:
        raise CommandError(str(error)) from None
    return 0


def _create_agent(args: argparse.Namespace) -> "TunnelAgent":
    """Create the tunnel agent. Raises OSError, ValueError or keyfile.KeyFileError."""
    try:
        # Imported lazily, because only tunnel hosts have the HTTP/2 library installed.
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
        pin_file=_pin_file(args.key),
        tls=tls,
        token=args.token_file or args.token,
        cluster=args.cluster,
        on_serving=None if args.check else partial(_print_url, args),
        insecure=args.insecure,
        weight=args.weight,
        region=args.region,
        version=args.app_version,
        boot_file=args.key.with_name(f"{args.key.name}.boot"),
        gateways_file=args.key.with_name(f"{args.key.name}.gateways"),
        guard=WriteGuard(args.cluster, lambda: apps, args.gateway, tls) if args.gateway else None,
        http2=args.http2,
        deployments=dict(args.deployment or ()),
        provider=args.provider,
        shutdown_timeout=args.shutdown_timeout,
    )


async def _serve(args: argparse.Namespace) -> None:
    agent = _create_agent(args)
    from smartgw_hosts.tunnel.agent import Superseded

    if args.insecure:
        _log.warning("--insecure: tunnel traffic without TLS can be read and modified in transit")
    cancel_on_signal()
    with suppress(asyncio.CancelledError):
        async with agent:
            app_names = ", ".join(ascii(app)[1:-1] for app in args.app)
            _log.info("host %s of %s: dialing %s", args.id, app_names, ", ".join(args.tunnel))
            try:
                await agent.wait()
            except Superseded as superseded:
                # Exit with status 0. Otherwise a supervisor would restart this process, which would
                # take the tunnels back from its replacement.
                _log.warning("%s; exiting", superseded)
            finally:
                _log.info("shutting down: waiting for in-flight requests to finish")


async def _steps(args: argparse.Namespace) -> AsyncGenerator[CheckResult, None]:
    """Yield the result of each check. The caller stops after the first failure."""
    for server in upstream_servers(args):
        yield await check_app(server, http2=args.http2)
    yield check_key(args)
    agent = _create_agent(args)
    for number, url in enumerate(args.tunnel):
        yield await _check_tunnel(agent, number, url)


async def _check_tunnel(agent: "TunnelAgent", number: int, url: str) -> CheckResult:
    """Check whether a gateway accepts this host's tunnels."""
    from smartgw_hosts.tunnel.dial import TunnelRefused

    try:
        await agent.attempt(number)
    except TunnelRefused as refused:
        if refused.reason == HandshakeReason.SUPERSEDED_BOOT:
            return CheckResult("tunnel", f"{url} accepts this host, which is already running")
        fix = refused.fix or "try again, or look up the reason in docs/tunnels.md"
        return CheckResult("tunnel", f"{url} rejected the tunnel: {refused}", fix)
    except OSError as error:
        text = str(error) or "timed out"
        return CheckResult("tunnel", f"{url}: {text}", "check --tunnel, --pin and HTTPS_PROXY")
    return CheckResult("tunnel", f"{url} accepts this host")
