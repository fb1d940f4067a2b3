"""Asks a gateway who can reach a host's apps, and tells the user what a new host publishes."""

import asyncio
import json
import logging
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final
from urllib.parse import urlsplit

from smartgw.base.os import notify
from smartgw.cli.host.options import Host
from smartgw_hosts import keyfile
from smartgw_hosts.joining.client import CheckInClient
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.shell import shell
from smartgw_hosts.text import trusting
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


async def access_levels(host: Host, apps: Sequence[str]) -> dict[str, str]:
    """Return the current access level of each app. This enrolls a new host, but serves nothing."""
    levels = dict.fromkeys(apps, UNKNOWN)
    if not (host.join or host.options.tunnel):
        return levels
    with suppress(*_LOOKUP_ERRORS), closing(_client(host)) as client:
        async with asyncio.timeout(LOOKUP_SECONDS):
            for app in apps:
                levels[app] = (await client.check_in((app,), None)).app_access
    return levels


async def wait_for_url(host: Host) -> None:
    """Wait for the first app's certificate, and say what else keeps visitors from its URL."""
    if not (host.apps and (host.join or host.options.tunnel)):
        return
    deadline = time.monotonic() + _URL_SECONDS
    has_announced = False
    with suppress(*_LOOKUP_ERRORS), closing(_client(host)) as client:
        while True:
            async with asyncio.timeout(LOOKUP_SECONDS):
                response = await client.check_in((host.apps[0],), None)
            if not response.url_reason:
                return
            hostname = urlsplit(response.app_url).hostname
            if response.url_reason not in _PASSING_REASONS or time.monotonic() > deadline:
                _say(host, f"Visitors cannot reach {hostname} yet. {response.url_message}")
                return
            if response.url_reason == _ORDERING and not has_announced:
                has_announced = True
                _say(host, f"Waiting for a certificate for {hostname}.")
            await asyncio.sleep(_URL_POLL_SECONDS)
    if has_announced:
        _say(host, "The gateway has stopped answering, so the certificate may not exist yet.")


def _say(host: Host, text: str) -> None:
    if host.options.json:
        _log.info("%s", text)
    else:
        print(text, file=sys.stderr, flush=True)


def _client(host: Host) -> CheckInClient:
    tls = trusting(host.options.gateway_ca) if host.options.gateway_ca else None
    return CheckInClient(_token(host), host_id=host.id, key_file=host.key, tls=tls, read_only=True)


def _token(host: Host) -> JoinToken:
    """Return the host's join token, or the equivalent of a tunnel host's options."""
    return host.join or JoinToken(
        cluster=host.options.cluster or "",
        urls=tuple(host.options.tunnel),
        pins=tuple(host.options.pin),
        secret="",
        apps=tuple(host.apps),
    )


def describe(app: str, level: str, address: object) -> str:
    """Return a sentence with an app's local address, and with who can reach the app."""
    name = ascii(app)[1:-1]
    if level == UNKNOWN:
        return (
            f'App "{name}" serves {address}. To see who can reach it: '
            f"{shell(t'smartgw apps show {name}')}"
        )
    warning = ": anyone can reach it" if level == "public" else ""
    return f'App "{name}" serves {address} and is {level.replace("_", " ")}{warning}.'


async def report_started(host: Host, url: str) -> None:
    """Print the local address and the access level of each app, and the first app's URL."""
    notify.send(f"STATUS={STARTED_STATUS}")
    levels = await access_levels(host, host.apps)
    first = host.apps[0]
    with suppress(OSError):  # the app is served even if the output is closed or its disk is full
        for app, level in () if host.options.json else levels.items():
            print(describe(app, level, host.options.to), file=sys.stderr, flush=True)
        if url:
            await wait_for_url(host)
            result = started_json(host, url, levels[first])
            print(json.dumps(result) if host.options.json else url, flush=True)
    if not url:
        name = ascii(first)[1:-1]
        _log.info(
            "%s is ready and has no public URL, as expected for an internal app such as a "
            "catalog's deployment. If it should be public but has no hostname, run: %s",
            name,
            shell(t"smartgw apps set {name} --label NAME"),
        )


def started_json(host: Host, url: str, level: str) -> dict[str, object]:
    """Return what `--json` prints about a host that has started."""
    return {
        "app_id": host.apps[0] if host.apps else None,
        "host_id": host.id,
        "urls": [url] if url else [],
        "address": str(host.options.to) if host.options.to else None,
        "access": level or None,
    }
