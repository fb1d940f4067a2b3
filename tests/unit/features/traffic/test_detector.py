"""Tests detecting rate-limited clients from traffic counts."""

import pickle

import pytest

from smartgw.control.health.history import root_causes
from smartgw.features.traffic.detector import Detector
from smartgw.features.traffic.recorder import MINUTE_STEPS, STEP_SECONDS, Recorder, TallyTable
from smartgw.telemetry.problem import Problem
from smartgw.telemetry.traffic_counts import MAX_KEYS, TrafficCounts, quantile_ms
from tests.support.problems.reported_errors import GATEWAY


class Traffic:
    """Simulates requests to the shop app with a fake clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.recorder = Recorder("east/g1", lambda _: "acme")
        self.detector = Detector(
            self.recorder,
            limit_of=lambda _: 600,
            cause_of=lambda reason, app_id: "",
        )

    def add(self, counts: TrafficCounts) -> list[Problem]:
        """Record counts and return the resulting problems."""
        self.recorder.add(counts, self.now)
        self.detector.add(counts, self.now)
        return list(root_causes(self.detector.findings(self.now), GATEWAY))

    def send(self, *answers: tuple[str, int, float], refused: str = "") -> list[Problem]:
        """Record 20 responses per (host, status, seconds) and return the resulting problems."""
        counts = TrafficCounts()
        for host, status, seconds in answers:
            for _ in range(20):
                counts.count("shop", host, status, seconds)
        if refused:
            for _ in range(20):
                counts.count_rate_limited("shop", refused)
        # Serialize the counts as if they came from another process.
        found = self.add(pickle.loads(pickle.dumps(counts)))
        self.now += STEP_SECONDS
        return found


def test_a_client_over_its_limit() -> None:
    """The problem names the app, count and client, and resolves soon after traffic stops."""
    traffic = Traffic()
    (problem,) = traffic.send(("shop-1", 200, 0.01), ("", 429, 0.0), refused="198.51.100.7")
    assert problem.message == (
        "shop rate limited 20 of 40 requests in the last minute; 198.51.100.7 sent 100% of them "
        "(limit: 600 per minute)."
    )
    assert traffic.send(("shop-1", 200, 0.01)) == []


def test_counts_are_bounded() -> None:
    """Many apps and clients cannot exhaust memory, and all counts expire."""
    traffic = Traffic()
    for report in range(2):
        counts = TrafficCounts()
        for number in range(MAX_KEYS):
            counts.count_rate_limited(f"app-{report}-{number}", "c")
        traffic.add(counts)
    assert len(traffic.recorder.minute.series(TallyTable.RATE_LIMITED)) == MAX_KEYS
    for _ in range(MINUTE_STEPS + 1):
        traffic.send()
    assert not any(map(traffic.recorder.minute.series, TallyTable))


def test_the_median() -> None:
    """The error of the estimated median is well below a factor of 3."""
    assert quantile_ms({}, 0.5) == 0
    for ms in (1, 7, 80, 2400):
        counts = TrafficCounts()
        counts.count("a", "h", 200, ms / 1000)
        assert 0.7 < quantile_ms(counts.hosts["a", "h"].times, 0.5) / ms < 1.5


@pytest.mark.parametrize(
    ("app_id", "command"),
    [("a; reboot", "smartgw apps set 'a; reboot' --limit N"), ("", "smartgw config show")],
)
def test_rate_limit_advice_suits_the_app_or_the_api(app_id: str, command: str) -> None:
    counts = TrafficCounts()
    counts.count_rate_limited(app_id, "client")
    (problem,) = Traffic().add(counts)
    assert problem.next.endswith(command)
