"""Runs a subset of the Autobahn WebSocket test suite through the gateway.

To run the full suite, use `python -m tests.e2e.drills.autobahn`.
"""

from __future__ import annotations

from tests.support.gateway import BASE_DOMAIN, Cluster, Gateway, Sidecar


async def test_autobahn_cases(gateway: Gateway, cluster: Cluster) -> None:
    """3.6: every case that passes against the echo server also passes through the gateway.

    This covers framing, pings, fragmentation and closing. The slow UTF-8, size and compression
    cases are skipped.
    """
    from tests.e2e.drills import autobahn

    async with autobahn.echo() as port:
        app = cluster.new_app("echo")
        async with Sidecar(cluster, cluster.new_host_id(), [app], port):
            excluded = ("6.*", "9.*", "12.*", "13.*")
            hostname = f"{app}.{BASE_DOMAIN}"
            comparison = await autobahn.compare(gateway.public, hostname, port, ["*"], excluded)
    assert comparison.cases > 90
    assert comparison.gateway_only == ()
