"""A rollout of a change that crashes the gateways that apply it."""

import contextlib
from collections.abc import Sequence
from pathlib import Path

from tests.support.clients.raw_http import InvalidResponse
from tests.support.gateways.config_changes import gateways_with_shared_state
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.gateways.rollout_gateways import (
    RolloutDriver,
    call,
    markers_by_user,
    register,
    served_markers,
    wait_for_all_reports,
)

KILLER = "import os\n\ndef before_request(request):\n    os.kill(os.getppid(), 9)\n"


def versions(gateways: Sequence[Gateway]) -> tuple[set[str], int]:
    """Return the active versions and the lowest generation."""
    wait_for_all_reports(gateways)
    rows = call(gateways[0], "GET", "gateways")["gateways"]
    found = [row | row["config"] for row in rows if row["config"]]
    return {item["version"] for item in found}, min(item["generation"] for item in found)


def test_a_crash_stops_the_rollout_in_its_first_wave(tmp_path: Path) -> None:
    """The gateway outside the wave keeps serving, and both return to the previous version."""
    (tmp_path / "killer.py").write_text(KILLER)
    settings = {"plugins": {"dir": str(tmp_path)}}
    with gateways_with_shared_state(tmp_path, settings, settings) as gateways:
        other, canary = gateways
        app = other.cluster.host().app
        register(other, app)
        old_versions, old_generation = versions(gateways)
        rules = {"plugins": [{"python": {"file": "killer.py"}}]}
        strategy = {"waves": [{"gateways": ["c1/gw-1"]}]}
        rollout = RolloutDriver(other, strategy, rules={app: rules})
        assert rollout.act("start") is None

        def is_rolled_back() -> bool:
            assert markers_by_user(other, app, ["user"]) == {"user": "old"}
            with contextlib.suppress(OSError, InvalidResponse):
                markers_by_user(canary, app, ["user"])
            if not canary.running:
                canary.spawn()  # as its service manager would
            return bool(rollout.fetch()["state"] == "rolled_back")

        wait_until(is_rolled_back, 150, rollout.fetch)
        status = rollout.fetch()
        assert status["wave"] == 1
        assert "crashed" in status["reason"]
        canary.wait_ready()
        new_versions, new_generation = versions(gateways)
        assert new_versions == old_versions
        assert new_generation > old_generation
        # The canary can be ready before its host's next heartbeat.
        wait_until(lambda: served_markers(gateways, app) == [{"old"}, {"old"}])
