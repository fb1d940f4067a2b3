"""Asks a gateway who can reach a host's apps, and tells the user what a new host publishes."""

import argparse
import asyncio
import json
import logging
import ssl
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final
from urllib.parse import urlsplit

from smartgw.base.os import notify
from smartgw_hosts import keyfile
from smartgw_hosts.joining.client import CheckInClient
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.tunnel.dial import TunnelRefused

UNKNOWN: Final = ""
"""The access level of an app about which no gateway has answered."""
CLOSED_LEVELS: Final = ("private", "internal")
LOOKUP_SECONDS: Final = 5.0
STARTED_STATUS: Final = "Started serving"
"""What a service tells systemd once it has connected. `--install` waits for this status."""
_LOOKUP_ERRORS: Final = (OSError, ValueError, TunnelRefused, keyfile.KeyFileError)
_ORDERING: Final = "certificate_pending"
_PASSING_REASONS: Final = ("not_registered", _ORDERING)
_URL_SECONDS: Final = 60.0
_URL_POLL_SECONDS: Final = 1.0

_log = logging.getLogger("smartgw.host")


async def access_levels(args: argparse.Namespace, apps: Sequence[str]) -> dict[str, str]:
    """Return the current access level of each app. This enrolls a new host, but serves nothing."""
    levels = dict.fromkeys(apps, UNKNOWN)
    if not (args.join or args.tunnel):
        return levels
    with suppress(*_LOOKUP_ERRORS), closing(_client(args)) as client:
        async with asyncio.timeout(LOOKUP_SECONDS):
            for app in apps:
                levels[app] = (await client.check_in((app,), None)).app_access
    return levels


async def wait_for_url(args: argparse.Namespace) -> None:
    """Wait for the first app's certificate, and say what else keeps visitors from its URL."""
    if not (args.app and (args.join or args.tunnel)):
        return
    deadline = time.monotonic() + _URL_SECONDS
    has_announced = False
    with suppress(*_LOOKUP_ERRORS), closing(_client(args)) as client:
        while True:
            async with asyncio.timeout(LOOKUP_SECONDS):
                response = await client.check_in((args.app[0],), None)
            if not response.url_reason:
                return
            hostname = urlsplit(response.app_url).hostname
            if response.url_reason not in _PASSING_REASONS or time.monotonic() > deadline:
                _say(args, f"Visitors cannot reach {hostname} yet. {response.url_message}")
                return
            if response.url_reason == _ORDERING and not has_announced:
                has_announced = True
                _say(args, f"Waiting for a certificate for {hostname}.")
            await asyncio.sleep(_URL_POLL_SECONDS)
    if has_announced:
        _say(args, "The gateway has stopped answering, so the certificate may not exist yet.")


def _say(args: argparse.Namespace, text: str) -> None:
    if args.json:
        _log.info("%s", text)
    else:
        print(text, file=sys.stderr, flush=True)


def _client(args: argparse.Namespace) -> CheckInClient:
    tls = ssl.create_default_context(cafile=args.gateway_ca) if args.gateway_ca else None
    return CheckInClient(_token(args), host_id=args.id, key_file=args.key, tls=tls, read_only=True)


def _token(args: argparse.Namespace) -> JoinToken:
    """Return the host's join token, or the equivalent of a tunnel host's options."""
    token: JoinToken | None = args.join
    return token or JoinToken(
        cluster=args.cluster or "",
        urls=tuple(args.tunnel),
        pins=tuple(args.pin or ()),
        secret="",
        apps=tuple(args.app),
    )


def describe(app: str, level: str, address: object) -> str:
    """Return a sentence with an app's local address, and with who can reach the app."""
    name = ascii(app)[1:-1]
    if level == UNKNOWN:
        return f'App "{name}" serves {address}. To see who can reach it: smartgw apps show {name}'
    warning = ": anyone can reach it" if level == "public" else ""
    return f'App "{name}" serves {address} and is {level.replace("_", " ")}{warning}.'


async def report_started(args: argparse.Namespace, url: str) -> None:
    """Print the local address and the access level of each app, and the first app's URL."""
    notify.send(f"STATUS={STARTED_STATUS}")
    levels = await access_levels(args, args.app)
    first = args.app[0]
    with suppress(BrokenPipeError):  # the app is served even if nobody reads the output
        for app, level in () if args.json else levels.items():
            print(describe(app, level, args.to), file=sys.stderr, flush=True)
        if url:
            await wait_for_url(args)
            result = started_json(args, url, levels[first])
            print(json.dumps(result) if args.json else url, flush=True)
    if not url:
        name = ascii(first)[1:-1]
        _log.info(
            "%s is ready and has no public URL, as expected for an internal app such as a "
            "catalog's deployment. If it should be public but has no hostname, run: %s",
            name,
            f"smartgw apps set {name} --label NAME",
        )


def started_json(args: argparse.Namespace, url: str, level: str) -> dict[str, object]:
    """Return what `--json` prints about a host that has started."""
    return {
        "app_id": args.app[0] if args.app else None,
        "host_id": args.id,
        "urls": [url] if url else [],
        "address": str(args.to) if args.to else None,
        "access": level or None,
    }
