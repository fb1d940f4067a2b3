"""A sample host for snapshot tests."""

from smartgw.features.hosts.registry.records import KnownHost
from smartgw_hosts.protocol.messages import Description
from tests.support.gateways.gateway import identity_of

HOST = KnownHost(
    "h1",
    1_700_000_000_000,
    Description(
        "http://10.0.0.1:8001",
        ("shop", "blög"),
        identity_of("h1").public_key,
        100,
        "eu",
        "1.0",
        http2=True,
    ),
)
