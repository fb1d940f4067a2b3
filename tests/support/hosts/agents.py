"""Builds host agents for tests."""

from pathlib import Path

from smartgw_hosts.agent import HostAgent
from tests.support.hosts.bus_messages import identity_of

ADDRESS = "http://10.0.0.5:9000"


def make_agent(url: str, heartbeat: float = 5.0, boot_file: Path | None = None) -> HostAgent:
    return HostAgent(
        cluster="c1",
        host_id="h1",
        identity=identity_of("h1"),
        address=ADDRESS,
        apps=["shop", "blog", "shop"],
        nats_servers=[url],
        pin=[identity_of("cluster").public_key],
        weight=7,
        region="eu",
        version="1.2",
        heartbeat=heartbeat,
        boot_file=boot_file,
    )
