"""An unexpected error ends none of a gateway's background jobs, and is seen by its operator."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from smartgw.features.hosts.feature import HostsFeature
from smartgw_hosts.tasks import Tasks, Work
from tests.support.gateways.gateway import seed_file
from tests.support.in_process.gateway import in_process_gateway
from tests.support.in_process.local_plane import until
from tests.support.processes.servers import free_port


@pytest.fixture(autouse=True)
def quick_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smartgw_hosts.tasks._FIRST_RESTART_SECONDS", 0.01)


async def test_the_gateway_works_after_an_error_in_every_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    failed: set[tuple[Tasks, str]] = set()
    restarted: set[tuple[Tasks, str]] = set()
    attempt = Tasks._attempt

    async def fail_at_first(tasks: Tasks, work: Work, name: str) -> float | None:
        if (tasks, name) in failed:
            restarted.add((tasks, name))
            return await attempt(tasks, work, name)
        failed.add((tasks, name))
        return await attempt(tasks, AsyncMock(side_effect=RuntimeError("injected")), name)

    monkeypatch.setattr(Tasks, "_attempt", fail_at_first)
    listen = {kind: [f"127.0.0.1:{free_port()}"] for kind in ("http", "https")}
    async with in_process_gateway(
        {"acme.directories": ["local"], "domains.probe": False},
        listen=listen | {"internal": f"127.0.0.1:{free_port()}"},
        state={"bucket": "smartgw", "replicas": 1, "dir": str(tmp_path / "state")},
        encryption={"key_file": str(seed_file(tmp_path / "encryption.seed", "jobs"))},
    ) as gateway:
        await gateway.ok("PUT apps/shop", {})
        await until(lambda: restarted == failed)
        assert (await gateway.call("GET apps/shop")).status == 200
        assert gateway.core.readiness.check().ready

    names = {name for _, name in failed}
    assert names >= {"health check", "NATS connection", "certificate scheduler", "zone builds"}
    for name in names:
        assert f"background job {name!r} failed: RuntimeError('injected')" in caplog.text


@pytest.mark.extended
async def test_a_job_that_keeps_failing_is_shown_in_the_status(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The job is a part of the health check, which must still record the problem."""
    monkeypatch.setattr("smartgw.control.monitor.CHECK_SECONDS", 0.1)
    async with in_process_gateway({}) as gateway:
        history = gateway.core.monitor.history

        def is_reported() -> bool:
            return any(each.problem.id == "job_failing" for each in history.tracked)

        with monkeypatch.context() as broken:
            broken.setattr(HostsFeature, "check", AsyncMock(side_effect=KeyError("a secret")))
            await until(is_reported)
            await gateway.run("status")
        output = " ".join(capsys.readouterr().out.split())
        assert '"check of HostsFeature" keeps failing with KeyError' in output
        assert "a secret" not in output

        monkeypatch.setattr("smartgw_hosts.tasks._FORGET_SECONDS", 0)
        assert not any(each.type.id == "job_failing" for each in gateway.core.health.findings())
