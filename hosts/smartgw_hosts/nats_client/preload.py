"""Imports nats-py without its WebSocket transport."""

import importlib
import sys


def import_nats_without_websockets() -> None:
    """Keep nats-py from importing aiohttp, which takes 8 MiB. Call it before starting threads.

    This affects every NATS client in the process, so only our own commands call it. An app that
    uses the SDK may need that transport.
    """
    if "aiohttp" in sys.modules:
        return
    sys.modules["aiohttp"] = None  # type: ignore[assignment]  # makes the import fail
    try:
        importlib.import_module("nats")
    finally:
        del sys.modules["aiohttp"]
