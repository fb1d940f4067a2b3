"""Shared configuration for the tests of client connections."""

import asyncio
from collections.abc import Callable, Mapping

import uvloop


def pytest_asyncio_loop_factories() -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Use the gateway's event loop. Unlike asyncio's, it accepts one connection at a time."""
    return {"uvloop": uvloop.new_event_loop}
