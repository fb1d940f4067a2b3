"""Changes reach the disk cache at once, and a NATS server that defers syncing is reported."""

from pathlib import Path

import pytest

from smartgw.cli import buckets
from smartgw.cli.config import load_config
from smartgw.cli.main import main
from smartgw.features.apps.records import register
from smartgw.state.disk.folder import BundleFolder, BundleWriter
from smartgw.state.interface import BY_GATEWAY
from smartgw.state.service import SharedState
from smartgw_hosts.nats_client.client import NatsClient
from tests.support.processes.servers import Nats, free_port
from tests.support.state.state_stores import until


def write_config(folder: Path, nats: Nats) -> Path:
    path = folder / "smartgw.toml"
    path.write_text(
        'cluster = "east"\nhost_networks = ["127.0.0.0/8"]\n'
        f'nats.servers = ["{nats.url}"]\nstate.dir = "{folder}/state"\n'
    )
    return path


async def test_a_change_is_cached_without_waiting_for_the_next_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(BundleWriter, "_INTERVAL", 3600)
    async with Nats(jetstream=True) as nats:
        shared = SharedState(
            load_config(write_config(tmp_path, nats), {}),
            lambda on_state: NatsClient([nats.url], name="test", on_state=on_state),
            on_change=lambda *_: None,
            on_loaded=lambda: None,
        )

        def is_cached() -> bool:
            try:
                return b"shop" in b"".join(BundleFolder(tmp_path / "state", None).read_files())
            except FileNotFoundError:
                return False

        await shared.start()
        try:
            await until(lambda: shared.store.live)
            await shared.store.write(register(app_id="shop"), intent=BY_GATEWAY)
            await until(is_cached)
        finally:
            await shared.stop()


@pytest.mark.parametrize(
    ("interval", "monitored", "warns"),
    [("2m", True, True), ("always", True, False), ("2m", False, False)],
)
def test_buckets_warns_about_a_server_that_defers_syncing(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    interval: str,
    monitored: bool,
    warns: bool,
) -> None:
    monkeypatch.setattr(buckets, "MONITORING_PORT", free_port())
    config = f'jetstream {{ store_dir: "{tmp_path}", sync_interval: "{interval}" }}\n'
    if monitored:
        config += f"http: 127.0.0.1:{buckets.MONITORING_PORT}"
    with Nats(config) as nats:
        assert main(["debug", "buckets", "--config", str(write_config(tmp_path, nats))]) == 0
    assert ("sync_interval" in capsys.readouterr().err) == warns
