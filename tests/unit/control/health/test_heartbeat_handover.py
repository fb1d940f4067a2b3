"""What a gateway's next process knows of the other gateways."""

from unittest.mock import Mock

import pytest

from smartgw.control.health.changes import ChangeFeed
from smartgw.control.health.heartbeat import MISSING_SECONDS, GatewayReport, subject_of
from smartgw.control.health.heartbeat_service import Heartbeat
from tests.support.api.fakes import SETTINGS


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = Mock(monotonic=Mock(return_value=1000.0))
    monkeypatch.setattr("smartgw.control.health.heartbeat_service.time", clock)
    return clock.monotonic


class Process:
    """A heartbeat with a NATS connection that the test drives."""

    def __init__(self, gateway="own", *, connected=True):
        self.nats = Mock(connected=False, counters={"errors": 0}, last_error="")
        self.heartbeat = Heartbeat(
            SETTINGS.model_copy(update={"gateway": gateway}),
            identity=None,
            make_client=lambda _: self.nats,
            changes=ChangeFeed(),
            view=lambda: Mock(keys={}),
            revision=lambda: 7,
        )
        self.heartbeat.stop_reporting()
        if connected:
            self.connect()

    def connect(self):
        self.nats.connected = True
        self.heartbeat._on_nats_state(True)

    def hear(self, gateway, *, sender=None, **fields):
        fields = {"version": "1", "revision": 7, "mode": "live", "leaving": False} | fields
        report = GatewayReport(gateway=gateway, cluster=SETTINGS.cluster, problems=(), **fields)
        subject = subject_of(SETTINGS.cluster, sender or gateway)
        self.heartbeat._receive(subject, report.encode(None))

    def replace(self, previous):
        self.heartbeat.inherit(previous.heartbeat.handover_state())

    def silent(self, now):
        return [finding.facts["gateway"] for finding in self.heartbeat.findings(now)]


def test_silence_counts_through_a_handover(clock):
    old = Process()
    old.hear("hangs")
    clock.return_value += MISSING_SECONDS - 1
    old.hear("own")
    new = Process()
    new.replace(old)
    assert new.heartbeat.listening(clock()), "requests avoid a silent sibling only while listening"
    assert (new.silent(clock()), new.silent(clock() + 1)) == ([], ["hangs"])


@pytest.mark.parametrize("offline", ["old", "new"])
def test_silence_counts_from_the_end_of_a_nats_outage(clock, offline):
    old = Process()
    old.hear("other")
    clock.return_value += 2 * MISSING_SECONDS
    old.nats.connected = offline != "old"
    new = Process(connected=offline != "new")
    new.replace(old)
    if offline == "new":
        new.connect()
    assert new.heartbeat.listening(clock()) is None
    assert (new.silent(clock()), new.silent(clock() + MISSING_SECONDS)) == ([], ["other"])


def test_a_gateway_that_gets_its_former_name_back_does_not_miss_itself(clock):
    old, new = Process("renamed"), Process("own")
    old.hear("own")
    old.hear("other")
    new.replace(old)
    assert new.silent(clock() + MISSING_SECONDS) == ["other"]


def test_an_unreadable_report_is_skipped(clock):
    old, new = Process(), Process()
    old.hear("other")
    new.heartbeat.inherit({"reports": ["{}", *old.heartbeat.handover_state()["reports"]]})
    assert new.silent(clock() + MISSING_SECONDS) == ["other"]


def test_a_process_that_passes_on_no_reports_can_be_replaced(clock):
    new = Process()
    new.heartbeat.inherit({})
    new.hear("other")
    assert (new.silent(clock()), new.silent(clock() + MISSING_SECONDS)) == ([], ["other"])


@pytest.mark.parametrize(("leaving", "silent"), [(False, ["remote"]), (True, [])])
def test_the_last_reports_that_the_old_process_relays_count(clock, leaving, silent):
    old, new = Process(), Process()
    old.hear("remote", sender="other", tenants=("acme",))
    new.replace(old)
    new.hear("remote", sender="own", tenants=("acme",), leaving=leaving)
    assert new.silent(clock() + 600) == silent
