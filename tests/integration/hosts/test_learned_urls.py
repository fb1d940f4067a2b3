"""A tunnel host does not trust a learned URL more than its configured ones."""

import asyncio
from pathlib import Path

import pytest

from smartgw_hosts.tunnel.agent import TunnelAgent
from smartgw_hosts.tunnel.known_gateways import KnownGateways
from tests.support.hosts.tunnels import APP, HOST, IDENTITY
from tests.support.processes.servers import WAIT_TIMEOUT


async def test_a_host_with_tls_does_not_dial_a_learned_url_without_tls(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A host that uses TLS never dials a learned plain URL, which would expose its token."""
    dialed = []

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        dialed.append(writer)
        writer.close()

    configured = ["https://127.0.0.1:9"]
    async with await asyncio.start_server(accept, "127.0.0.1", 0) as impostor:
        learned = f"http://127.0.0.1:{impostor.sockets[0].getsockname()[1]}"
        KnownGateways(tmp_path / "gateways", configured).save([learned])
        agent = TunnelAgent(
            gateways=configured,
            to=("127.0.0.1", 9),
            apps=[APP],
            host_id=HOST,
            identity=IDENTITY,
            pin=IDENTITY.public_key,
            pin_file=tmp_path / "pins",
            gateways_file=tmp_path / "gateways",
        )
        async with agent, asyncio.timeout(WAIT_TIMEOUT):
            while f"no tunnel to {learned}" not in caplog.text:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
    assert not dialed
    assert "without TLS" in caplog.text


def test_saving_does_not_write_through_a_planted_link(tmp_path: Path) -> None:
    """`smartgw host --install` saves the list as root, in a directory that the service owns."""
    victim = tmp_path / "shadow"
    victim.write_text("secret")
    (tmp_path / "gateways.new").symlink_to(victim)
    KnownGateways(tmp_path / "gateways", []).save(["https://192.0.2.1:8443"])
    assert victim.read_text() == "secret"
    assert KnownGateways(tmp_path / "gateways", []).urls == ["https://192.0.2.1:8443"]
