"""The windows of `rate_limit` plugins outlive requests, so they must fit in a small worker."""

import tracemalloc
from types import SimpleNamespace
from typing import Any

import pytest

from smartgw.proxy.limits.span import Span
from smartgw.proxy.plugins.rate_limit import ChargeOperation, PluginLimits
from smartgw_hosts.cache import MIB


@pytest.mark.extended
async def test_a_tenant_cannot_fill_a_worker_with_windows() -> None:
    limits = PluginLimits(lambda: None)
    charges = [ChargeOperation(f"{entry:016}", 1_000, Span.of(3_600)) for entry in range(100)]
    vhost = SimpleNamespace(app_id="shop", tenant="acme")
    tracemalloc.start()
    try:
        for caller in range(1_500):
            exchange: Any = SimpleNamespace(vhost=vhost, caller_key=f"key-{caller}")
            for charge in charges:
                assert limits.charge(exchange, charge, lambda *_: None) == 0
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        limits.stop()
    assert used < 24 * MIB
