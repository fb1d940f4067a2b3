"""Imports nats-py without its WebSocket transport."""

import importlib

from smartgw_hosts.imports import hidden_package


def import_nats_without_websockets() -> None:
    """Keep nats-py from importing aiohttp, which takes 8 MiB. Call it before starting threads.

    This affects every NATS client in the process, so only our own commands call it. An app that
    uses the SDK may need that transport.
    """
    with hidden_package("aiohttp"):
        importlib.import_module("nats")
