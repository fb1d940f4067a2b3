"""Which process of a gateway logs its problems."""

from typing import cast
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from smartgw.control.monitor import HealthMonitor
from smartgw.control.services import Services
from smartgw.features.certificates.coverage import Coverage
from smartgw.features.certificates.data.validity import certificate_finding
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.telemetry.runtime import Runtime
from smartgw_hosts.tasks import Tasks
from tests.support.api.fakes import SETTINGS

UNREADABLE = Coverage(not_after=2e9, key_error="encrypted with a newer key")


def process(role: str) -> Services:
    context = Services()
    context.settings = SETTINGS
    context.drain = Mock(final=role in ("stopping", "replaced"))
    context.heartbeat = MagicMock(reporting=role in ("serving", "stopping"))
    context.applier, context.changes, context.data_plane = MagicMock(), MagicMock(), MagicMock()
    context.data_plane.call_all = AsyncMock(return_value=[])
    context.recovery = AsyncMock()
    context.nats = Mock()
    context.tasks = Tasks()
    context.staleness = Mock(with_deadline=iter)
    return context


@pytest.mark.parametrize("role", ["starting", "serving", "stopping", "replaced"])
async def test_a_replaced_process_runs_its_checks_but_logs_no_problems(
    role: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    finding = certificate_finding("api.example.com", UNREADABLE, 1e9, fix="Replace it.")
    check = AsyncMock(return_value=[finding])
    context = process(role)
    context.features = [Mock(check=check)]
    monitor = HealthMonitor(context, Mock(findings=list), Runtime)
    monkeypatch.setattr(monitor, "_findings", lambda *_: ())
    for now in (1e9, 1e9 + 60):  # a problem is logged only if it lasts
        clock = Mock(time=Mock(return_value=now), monotonic=Mock(return_value=now))
        monkeypatch.setattr("smartgw.control.monitor.time", clock)
        await monitor._check()
    assert check.await_count == 2
    assert ("certificate_needed" in caplog.text) == (role != "replaced")


@pytest.mark.parametrize("role", ["serving", "replaced"])
@pytest.mark.parametrize(
    "stored", [UNREADABLE, Coverage(not_after=2e9)], ids=["new key", "old key"]
)
def test_a_replaced_process_loads_no_certificate_for_a_status(role: str, stored: Coverage) -> None:
    """The record file follows the next process, even while this one remembers the old key."""
    context = process(role)
    find_any = Mock(return_value=None)
    context.data_plane.local.listeners.certificates = Mock(find_any=find_any)
    feature = CertificatesFeature(cast(Mock, context), Mock())
    feature.service = Mock(view=Mock(coverage=lambda _: stored))
    feature.coverage("api.example.com")
    assert find_any.called == (role != "replaced")
