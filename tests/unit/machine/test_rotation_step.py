"""Tests when a machine reports that it has switched to a new cluster key."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw.features.gateways.records import Cluster, Rotation
from smartgw.features.gateways.rotation.plan import progress_line
from smartgw.machine.supervisor import rotation as step_module
from smartgw.machine.supervisor.rotation import RotationStep
from smartgw.state.disk.folder import retired_key_file


@pytest.mark.parametrize(("elapsed", "draining"), [(19.0, False), (20.0, True)])
def test_switch_waits_until_the_previous_process_takes_no_more_requests(
    monkeypatch: pytest.MonkeyPatch, elapsed: float, draining: bool
) -> None:
    rotation = Rotation(key="cluster-key", cluster="east", phase="switch", new_key="new")
    in_use = {"cluster_key": "new", "listed_keys": {"east": ["old", "new"]}, "drain_timeout": 20}
    machine = Mock(record=Mock(state="active", cluster="east"))
    machine.membership.rotating = [rotation]
    machine.membership.cluster.return_value = Cluster(id="east", keys=("old", "new"))
    clock = Mock()
    monkeypatch.setattr(step_module, "time", clock)
    monkeypatch.setattr(step_module, "_install_keys", Mock())
    monkeypatch.setattr(RotationStep, "_load_keys", AsyncMock(return_value=in_use))
    step = RotationStep()

    def is_ready(seconds: float, *, draining: bool) -> bool:
        clock.monotonic.return_value = 1_000 + seconds
        machine.services.has_draining_gateway.return_value = draining
        return asyncio.run(step.reconcile(machine)) == progress_line(rotation, None)

    assert not is_ready(0, draining=True)
    assert not is_ready(18, draining=True)
    assert is_ready(elapsed, draining=draining)


@pytest.mark.parametrize("exposed", [False, True])
def test_the_retired_key_is_kept_until_the_saved_state_no_longer_needs_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, exposed: bool
) -> None:
    rotation = Rotation(
        key="cluster-key", cluster="east", phase="drop", new_key="new", urgent=True, repeat=exposed
    )
    machine = Mock(record=Mock(state="active", cluster="east"))
    machine.membership.rotating = [rotation]
    machine.membership.cluster.return_value = Cluster(id="east", keys=("new",))
    machine.directory.cluster_key = tmp_path / "cluster.seed"
    retired = retired_key_file(machine.directory.cluster_key)
    retired.touch()
    for saved in (False, True):
        needed = not saved and not exposed
        in_use = {
            "cluster_key": "new",
            "listed_keys": {"east": ["new"]},
            "state_saved": saved,
        }
        monkeypatch.setattr(RotationStep, "_load_keys", AsyncMock(return_value=in_use))
        is_ready = asyncio.run(RotationStep().reconcile(machine)) == progress_line(rotation, None)
        assert (retired.exists(), is_ready) == (needed, not needed)


@pytest.mark.parametrize("urgent", [False, True])
def test_an_offline_host_delays_the_switch_only_briefly(
    monkeypatch: pytest.MonkeyPatch, urgent: bool
) -> None:
    rotation = Rotation(key="cluster-key", cluster="east", phase="add", urgent=urgent)
    in_use = {
        "listed_keys": {"east": ["old", "new"]},
        "hosts_behind": ["laptop"],
    }
    machine = Mock(record=Mock(state="active", cluster="east"))
    machine.membership.rotating = [rotation]
    machine.membership.cluster.return_value = Cluster(id="east", keys=("old", "new"))
    clock = Mock()
    monkeypatch.setattr(step_module, "time", clock)
    monkeypatch.setattr(step_module, "_unseal", Mock())
    monkeypatch.setattr(RotationStep, "_load_keys", AsyncMock(return_value=in_use))
    step = RotationStep()
    for now in (0, 29, 30):
        clock.monotonic.return_value = now
        is_ready = asyncio.run(step.reconcile(machine)) == progress_line(rotation, None)
        assert is_ready == (now == 30)
