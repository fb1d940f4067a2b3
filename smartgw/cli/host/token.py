"""`smartgw host --join`: derives a host's options from its join token."""

import asyncio
import errno
import json
import logging
import os
import signal
import socket
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from smartgw.cli.host.options import Direct, Host, Options
from smartgw.client.errors import CommandError, explain_file_error
from smartgw.client.output import print_error
from smartgw_hosts import keyfile
from smartgw_hosts.joining.identity import adopt_identity, ensure_identity
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.addresses import Address, parse_address
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.shell import shell
from smartgw_hosts.text import read_text

_FILE_POLL_SECONDS: Final = 1.0
_ADDRESS_POLL_SECONDS = 5.0

_log = logging.getLogger("smartgw.host")


class Replaced(Exception):
    """The file that `--join-file` names contains a new token."""


def read_file(options: Options, path: Path) -> JoinToken:
    """Read `--join-file`. Raises CommandError.

    An agent waits for the file, because a gateway that starts at the same time may write it.
    """
    try:
        if options.source and not (options.check or options.install or path.exists()):
            print_error("smartgw host", f"waiting for a join token in {path}")
            # The first process of a container ignores signals for which it has no handler.
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
            while not path.exists():
                time.sleep(_FILE_POLL_SECONDS)
        return JoinToken.parse(read_text(path))
    except OSError as error:
        raise CommandError(f"--join-file: cannot read {path} ({error.strerror})") from None
    except ValueError as error:
        raise CommandError(f"--join-file: {error}") from None


async def watch_file(path: Path, token: JoinToken) -> None:
    """Raise Replaced as soon as `--join-file` contains a token with another secret."""
    while True:
        await asyncio.sleep(_FILE_POLL_SECONDS)
        with suppress(OSError, ValueError):
            if JoinToken.parse(await asyncio.to_thread(read_text, path)).secret != token.secret:
                _log.info("%s contains a new token; joining again", path)
                raise Replaced


def listens(options: Options) -> bool:
    """Return whether a host with a token announces itself on NATS instead of using a tunnel."""
    return bool(options.listen or options.announce)


def home_before_sudo(options: Options) -> Path | None:
    """Return the home of the user who became root for `--install`."""
    user = os.environ.get("SUDO_USER")
    return Path(os.path.expanduser(f"~{user}")) if user and options.install else None


def with_prefix(options: Options, token: JoinToken) -> Options:
    """Complete `--id` with the token's prefix, which the gateway may have chosen at random."""
    if not options.id or options.id.startswith(token.prefix):
        return options
    host_id = token.prefix + options.id
    try:
        check_id("host id", host_id)
    except ValueError as error:
        options.usage_error(f"--id with the join token's prefix is {host_id}: {error}")
    return replace(options, id=host_id)


def with_identity(options: Options, token: JoinToken) -> Options:
    """Fill in missing options from the token, and create the host's key. Usage errors exit."""
    options = replace(options, app=() if options.source else options.app or token.default_apps)
    options = with_prefix(options, token)
    _validate(options, token)
    join = replace(
        token, urls=tuple(options.tunnel or token.urls), pins=tuple(options.pin or token.pins)
    )
    if options.key is None and (home := home_before_sudo(options)):
        # Trying the command without sudo first has used up the token.
        adopt_identity(token, home / ".local/state/smartgw")
    try:
        key_file, host_id = ensure_identity(
            token, str(options.directory or options.source or options.to), options.key, options.id
        )
    except keyfile.KeyFileError as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        text = explain_file_error(error, "the host's key")
        raise CommandError(f"{text}. To keep the key elsewhere, use --key FILE") from None
    return replace(options, join=join, cluster=token.cluster, key=key_file, id=host_id)


def _validate(options: Options, token: JoinToken) -> None:
    if not options.app and not options.source:
        options.usage_error(f"the token allows {', '.join(token.apps)}; name the app with --app")
    cluster = options.cluster
    if cluster not in (None, token.cluster):
        options.usage_error(
            f'the join token is for cluster "{token.cluster}", not "{cluster}"; create one for '
            f"that cluster with: {shell(t'smartgw invite host --cluster {cluster} --app APP')}"
        )
    unused = ["nats", "nats_nkey", "nats_ca"]
    if listens(options):
        unused += ["tunnel", "gateway", "token_file", "insecure"]
    for name in unused:
        if getattr(options, name):
            mode = "--join and --listen" if listens(options) else "--join"
            options.usage_error(f"--{name.replace('_', '-')} cannot be used with {mode}")


def route_to_gateways(token: JoinToken, listen: Address) -> str | None:
    """Return the URL of a wildcard listener on the interface that leads to the gateways."""
    family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
    for gateway in map(parse_address, token.urls):
        # Connecting a UDP socket only selects a route; nothing is sent.
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((gateway.host, gateway.port))
            return str(Address("http", probe.getsockname()[0], listen.port))
    return None


async def next_address(token: JoinToken, direct: Direct) -> str:
    """Wait until the machine has lost the announced address, and return its new URL."""
    announced = parse_address(direct.announce)
    while True:
        await asyncio.sleep(_ADDRESS_POLL_SECONDS)
        if _is_assigned(announced.host):
            continue
        current = await asyncio.to_thread(route_to_gateways, token, direct.listen)
        if current is not None and current != direct.announce:
            _log.warning("this machine has lost %s; announcing %s", announced.host, current)
            return current


def _is_assigned(ip: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET) as probe:
            probe.bind((ip, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def print_app_url(host: Host, app_id: str, url: str) -> None:
    """Print an app's URL on a line of its own."""
    result = {"app_id": app_id, "host_id": host.id, "urls": [url]}
    with suppress(BrokenPipeError):  # the app is served even if nobody reads the output
        print(json.dumps(result) if host.options.json else url, flush=True)
