"""An app's status follows from the outcomes of its requests at all gateways."""

import json
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import pytest

from smartgw.control.health.heartbeat import MAX_FAILING_APPS, GatewayReport
from smartgw.control.health.report_table import Presence
from smartgw.control.live_status import LiveState, Status
from smartgw.features.apps.records import App, app_key
from smartgw.features.status.apps.decide import SERVED, fault, with_outcomes
from smartgw.features.status.apps.findings import AppProblems
from smartgw.features.status.apps.outcomes import RecentOutcomes
from smartgw.proxy.log_line import RequestSampler, count
from smartgw.state.config_state import ConfigState
from smartgw.telemetry.traffic_counts import TrafficCounts
from tests.support.samples.access_log import entry

END = 100
OTHER_APPS = [f"app-{number}" for number in range(MAX_FAILING_APPS)]


class Traffic(NamedTuple):
    """Requests that end at a gateway between two seconds of the test."""

    status: int = 200
    reason: str | None = None
    paths: str = "/"
    start: int = 0
    stop: int = END
    per_second: int = 1
    every: int = 1
    seconds: float = 0.01
    gateway: int = 0
    sender: str | None = None
    cluster: str | None = "east"
    app: str = "shop"
    protocol: str = "HTTP/1.1"

    def entries(self, second: int) -> Iterator[Any]:
        if self.start <= second < self.stop and second % self.every == 0:
            for path in self.paths.split() * self.per_second:
                yield entry(
                    app_id=self.app,
                    protocol=self.protocol,
                    status=self.status,
                    reason=self.reason,
                    target=path.encode(),
                    duration=self.seconds,
                    from_cluster=self.sender,
                    cluster=self.cluster,
                    request_id=f"id-{self.status}".encode(),
                )


class Gateway:
    def __init__(self) -> None:
        self.heard: list[Presence] = []
        self.heartbeat = SimpleNamespace(reporters=[], presence=lambda: self.heard)
        apps = App("shop"), App("blog", tenant="guest"), *map(App, OTHER_APPS)
        state = ConfigState().with_change({app_key(app.app_id): app for app in apps})[0]
        self.outcomes = RecentOutcomes(
            cast(Any, SimpleNamespace(state=state, heartbeat=self.heartbeat))
        )

    def report(self, **fields: object) -> GatewayReport:
        required = {"gateway": "g", "cluster": "c", "version": "", "revision": 1, "mode": "live"}
        fields |= self.heartbeat.reporters[0]()
        report = GatewayReport.model_validate(
            {**required, "leaving": False, "problems": (), **fields}
        )
        return GatewayReport.model_validate_json(report.as_json())

    def status(self, serving: Status = SERVED, routable_seconds: float = 3600) -> Status:
        outcomes = self.outcomes.failing.get("shop")
        return (outcomes and with_outcomes("shop", serving, outcomes, routable_seconds)) or serving


async def simulate(*traffic: Traffic) -> tuple[list[Gateway], str]:
    """Run two gateways that report every five seconds. Return the states that the first had."""
    gateways = [Gateway(), Gateway()]
    states = ["live"]
    for second in range(END):
        for number, gateway in enumerate(gateways):
            counts = TrafficCounts()
            for item in traffic:
                count(
                    item.entries(second) if item.gateway == number else (), counts, RequestSampler()
                )
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(time, "monotonic", float(second).__float__)
                gateway.outcomes.record(counts)
            gateway.heard = [
                Presence(item.report, item.seconds + 1, False) for item in gateway.heard
            ]
            gateway.outcomes.refresh(second)
            if second % 5 == 4:
                gateways[1 - number].heard = [Presence(gateway.report(), 0, silent=False)]
        if (state := gateways[0].status().state.value) != states[-1]:
            states.append(state)
    return gateways, " ".join(states)


WORKS = Traffic()
WORKED = Traffic(stop=10)
MANY = " ".join(f"/{number}" for number in range(20))
ERRORS = Traffic(500)
HANGS = Traffic(0, seconds=3)
POLLS = HANGS._replace(paths="/poll")
CASES = {
    "5xx": ("live down", ERRORS),
    "gateway error": (
        "live degraded down",
        Traffic(503, "no_upstream", "/a"),
        WORKED._replace(stop=1),
    ),
    "truncated responses": ("live down", Traffic(200, "upstream_reset")),
    "hang": ("live down", WORKED, HANGS._replace(start=10)),
    "hang behind preflights": ("live down", HANGS, Traffic(204, cluster=None)),
    "home page hangs": ("live down", WORKED._replace(paths="/logo.png"), HANGS),
    "hang after a long stream": ("live down", WORKED._replace(paths="/events", seconds=600), HANGS),
    "an API's only URL mostly fails": (
        "live degraded",
        ERRORS._replace(paths="/graphql", per_second=4),
        WORKS._replace(paths="/graphql"),
        WORKS._replace(paths="/health", gateway=1),
    ),
    "invalid handshakes": ("live down", Traffic(502, "upgrade_failed")),
    "stranger asks for WebSockets": (
        "live",
        Traffic(502, "upgrade_failed", protocol="HTTP/2.0"),
        WORKS,
    ),
    "nearly all fail": ("live down", ERRORS._replace(per_second=20), WORKS),
    "failures among rejections": ("live down", ERRORS, Traffic(429, "rate_limited", per_second=9)),
    "failures at another gateway": ("live down", ERRORS._replace(gateway=1)),
    "rare requests": ("live down", ERRORS._replace(every=10)),
    "half fail": ("live degraded", ERRORS, WORKS),
    "one gateway fails": ("live degraded", ERRORS, WORKS._replace(gateway=1)),
    "recovery": ("live down degraded live", ERRORS._replace(stop=30), WORKS._replace(start=30)),
    "traffic stops": ("live down live", ERRORS._replace(stop=20)),
    "restart": ("live", Traffic(503, "no_upstream", stop=10, per_second=50)),
    "restart and a stray error": (
        "live",
        Traffic(503, "no_upstream", stop=10, per_second=50),
        WORKS._replace(start=10),
        ERRORS._replace(start=40, stop=41),
    ),
    "repeated crashes": (
        "live degraded",
        ERRORS._replace(start=50, stop=60),
        WORKS._replace(start=60, stop=90),
        ERRORS._replace(start=90),
    ),
    "rare errors": ("live", ERRORS, WORKS._replace(per_second=30)),
    "4xx": ("live", Traffic(404, paths=MANY), Traffic(401, "unauthorized")),
    "stranger requests unrouted paths": (
        "live",
        WORKED,
        Traffic(404, "no_route", MANY, cluster=None),
    ),
    "fixed error": ("live", Traffic(503, cluster=None)),
    "visitors leave": ("live", Traffic(0, paths=MANY, seconds=0.3)),
    "idle streams end": ("live", Traffic(200, "upstream_timeout")),
    "the only URL in use hangs": ("live degraded", WORKED, POLLS),
    "long polls": ("live", WORKS._replace(every=50), POLLS),
    "slow model": ("live", Traffic(paths="/poll", seconds=90, stop=1), POLLS),
    "stranger": ("live", HANGS._replace(paths=MANY), WORKS._replace(every=50, gateway=1)),
    "failover succeeds": ("live", Traffic(503, "no_upstream", sender="west")),
    "one URL fails": ("live", ERRORS._replace(paths="/a?1 /a?2"), WORKS),
    "one busy URL fails": ("live degraded", ERRORS._replace(paths="/a", per_second=20), WORKS),
    "scanner causes errors": ("live degraded", ERRORS._replace(paths=MANY), WORKS),
}


@pytest.mark.parametrize("name", CASES)
async def test_states_over_time(name: str) -> None:
    expected, *traffic = cast(tuple[Any, ...], CASES[name])
    (first, second), states = await simulate(*traffic)
    assert states == expected
    assert first.status().state is second.status().state


async def test_failures_are_explained() -> None:
    (gateway, _), _ = await simulate(ERRORS, Traffic(502, "upstream_malformed", per_second=2))
    assert "the error upstream_malformed. The app's response is invalid" in gateway.status().message
    assert gateway.status().next_step == "For details: smartgw explain id-502"
    no_hosts = fault("no_hosts", "shop", LiveState.PENDING, where="", option="")
    status = gateway.status(no_hosts)
    assert (status.state, status.reason) == (LiveState.DOWN, "no_hosts")
    assert gateway.status(routable_seconds=1) == SERVED


async def test_a_remote_gateway_is_believed_only_about_its_tenants() -> None:
    (remote, _), _ = await simulate(ERRORS)
    gateway = Gateway()
    gateway.heard = [Presence(remote.report(tenants=("guest",)), 0, silent=False)]
    gateway.outcomes.refresh(0)
    assert not gateway.outcomes.failing


async def test_a_report_lists_the_worst_apps_of_each_tenant() -> None:
    others = [ERRORS._replace(app=app, start=END - 1) for app in OTHER_APPS]
    traffic = [item._replace(app=app) for app in ("shop", "blog") for item in (ERRORS, WORKS)]
    (gateway, _), _ = await simulate(*traffic, *others)
    assert "shop" not in gateway.report().outcomes
    assert gateway.status().state is LiveState.DEGRADED
    assert "blog" in gateway.report().outcomes


@pytest.mark.parametrize("count", [-1, 10**400], ids=["negative", "huge"])
def test_a_report_with_an_impossible_count_is_rejected(count: int) -> None:
    report = Gateway().report().model_dump(mode="json")
    report["outcomes"] = {"shop": {"failed": {"app_error": {"count": count}}}}
    with pytest.raises(ValueError, match="out of range"):
        GatewayReport.model_validate_json(json.dumps(report))


@pytest.mark.parametrize(("paths", "severity"), [("/a", "warning"), ("/a /b", "critical")])
async def test_a_single_failing_url_pages_nobody(paths: str, severity: str) -> None:
    (gateway, _), _ = await simulate(ERRORS._replace(paths=paths, per_second=20), WORKS)
    failing = {"shop": gateway.status()}
    context: Any = SimpleNamespace(apps=SimpleNamespace(owner=lambda _: "east"))
    (finding,) = AppProblems(context, cast(Any, None)).findings({}, failing, {}, END)
    assert (finding.severity or finding.type.severity) == severity


@pytest.mark.parametrize(
    ("traffic", "standbys", "is_suggested"),
    [
        (ERRORS, ["west"], True),
        (ERRORS, [], False),
        (Traffic(502, "upstream_reset"), ["west"], False),
    ],
)
async def test_a_health_check_is_suggested_if_a_standby_could_serve(
    traffic: Traffic, standbys: list[str], is_suggested: bool
) -> None:
    (gateway, _), _ = await simulate(traffic)
    status = with_outcomes("shop", SERVED, gateway.outcomes.failing["shop"], 3600, standbys)
    assert status is not None
    assert ("--upstream-check" in str(status.next_step)) == is_suggested
