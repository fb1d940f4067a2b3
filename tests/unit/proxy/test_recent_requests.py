"""Tests which requests are kept and listed under load."""

import json
import time
from collections.abc import Iterable
from datetime import datetime
from typing import Any

import pytest

from smartgw.features.status.outages.evidence import decode_requests, encode_requests
from smartgw.features.traffic.api.answers import _describe
from smartgw.features.traffic.api.views import _is_sampling
from smartgw.features.traffic.cli.requests import SeenRequests
from smartgw.features.traffic.recorder import Recorder, TallyTable
from smartgw.proxy.log_line import (
    MAX_SUCCESSES_PER_APP,
    Entry,
    RequestSampler,
    _password_cause,
    count,
    summarize,
)
from smartgw.telemetry.recent_requests import (
    FRESH_SECONDS,
    MAX_FAILURES,
    MAX_SUCCESSES,
    FinishedRequest,
    RecentRequestLog,
)
from smartgw.telemetry.traffic_counts import TrafficCounts
from tests.support.samples.access_log import entry


def kept(entries: Iterable[Entry]) -> list[FinishedRequest]:
    sampler = RequestSampler()
    count(entries, TrafficCounts(), sampler)
    return sampler.summaries()


@pytest.mark.parametrize("busy_status", [200, 422])
def test_busy_apps_never_hide_a_quiet_apps_failure(busy_status: int) -> None:
    flood = [entry(start=101.0, app_id=f"busy-{n % 30}", status=busy_status) for n in range(4_000)]
    log = RecentRequestLog()
    log.add(kept([*flood, entry(app_id="quiet", status=422), *flood]))
    for _ in range(12):
        log.add(kept(flood))
    found = log.find(50, now=102.0)
    listed = {(item.app_id == "quiet", item.sampled) for item in found}
    assert listed == {(True, False), (False, True)}


def test_successes_are_sampled_only_under_load() -> None:
    for extra in (0, 1):
        requests = kept([entry()] * (MAX_SUCCESSES_PER_APP + extra))
        assert [request.sampled for request in requests] == [bool(extra)] * MAX_SUCCESSES_PER_APP


@pytest.mark.extended
def test_ten_thousand_apps_are_bounded_and_spare_another_tenant() -> None:
    request = summarize("app_refused", entry(status=422))
    log = RecentRequestLog()
    log.add([request._replace(tenant="quiet")] * 3)
    for kind in ("ok", "ok", "slow", "app_error", "app_refused"):
        log.add(request._replace(app_id=f"app-{n}", kind=kind) for n in range(10_000))
    assert len(list(log)) <= MAX_FAILURES + MAX_SUCCESSES
    assert len(log.find(9, tenants=["quiet"])) == 3


def test_a_search_finds_a_quiet_tenant_after_an_eviction() -> None:
    request = summarize("app_refused", entry(status=422))
    log = RecentRequestLog()
    log.add(request._replace(app_id=f"old-{n}") for n in range(5_000))
    log.add([request._replace(tenant="quiet", path="/webhook", cause="why")])
    log.add(request._replace(app_id=f"new-{n}", started=200.0) for n in range(MAX_FAILURES))
    assert [item.tenant for item in log.find(9, text="webhook")] == ["quiet"]
    assert log.last_cause("quiet", "shop", "app_refused") == "why"
    assert not log.last_cause("other", "shop", "app_refused")


@pytest.mark.parametrize(
    ("logged", "kinds"),
    [
        (entry(status=403), ["app_refused"]),
        (entry(status=403, duration=2.0), ["app_refused"]),
        (entry(status=403, cluster=None), ["rule_refused"]),
        (entry(status=503, cluster=None), ["rule_refused"]),
        (entry(status=503), ["app_error"]),
        (entry(status=503, host_id=None), ["app_error"]),
        (entry(status=401, app_id="", cluster=None), ["api_refused"]),
        (entry(app_id=""), []),
        (entry(status=0), ["disconnected"]),
        (entry(host_id=None), []),  # forwarded, so the other cluster lists it
        (entry(target=b"/.well-known/smartgw/peer", reason="reserved_path", host_id=None), []),
    ],
)
def test_the_kind_says_who_answered(logged: Entry, kinds: list[str]) -> None:
    assert [request.kind for request in kept([logged])] == kinds


def test_the_route_is_recorded_in_forms_that_older_gateways_can_read() -> None:
    (request,) = kept([entry(status=503, cluster=None)])
    assert (request.route, request.upstream) == ("api", "v2")
    assert "route" not in _describe(request, "east/g1").model_dump()
    stored = encode_requests([request])
    assert [len(row) for row in json.loads(stored)] == [19]
    assert [item.request_id for item in decode_requests(stored)] == [request.request_id]


@pytest.mark.parametrize(
    ("status", "reason", "counted"), [(503, "no_upstream", 1), (429, "rate_limited", 2)]
)
def test_a_forwarded_error_counts_only_if_the_sender_passes_it_on(
    status: int, reason: str, counted: int
) -> None:
    batch, counts = TrafficCounts(), TrafficCounts()
    errors = [entry(status=status, reason=reason, from_cluster=each) for each in (None, "west")]
    count(errors, batch, RequestSampler())
    counts.add(batch)
    recorder = Recorder("east/g1", lambda _: "acme")
    for now, traffic in ((1_000.0, counts), (1_010.0, TrafficCounts())):
        recorder.add(traffic, now)
    assert recorder.minute.counts(TallyTable.ERRORS, ("acme", "shop")) == {reason: counted}


def test_a_client_cannot_hide_a_refusal_behind_the_path_of_a_handshake() -> None:
    target = b"/.well-known/smartgw/tunnel/../../../admin"
    guess = entry(target=target, status=401, reason="password_required", host_id=None)
    assert [request.kind for request in kept([guess])] == ["password_required"]


@pytest.mark.parametrize(
    ("target", "path"),
    [
        (b"anna:secret@example.com:443", "example.com:443"),
        (b"http://anna:secret@example.com/a?b=@", "example.com/a"),
        (b"/@anna/posts", "/@anna/posts"),
    ],
)
def test_credentials_in_a_target_are_not_listed(target: bytes, path: str) -> None:
    assert [request.path for request in kept([entry(target=target, status=400)])] == [path]


def test_an_empty_tenant_name_matches_no_request() -> None:
    log = RecentRequestLog()
    log.add(kept([entry(status=401, app_id="", cluster=None)]))
    assert len(log.find(10)) == 1
    assert log.find(10, tenants=[""]) == []


def test_a_wrong_password_is_told_from_a_token() -> None:
    assert "password is wrong" in _password_cause([b"Authorization: Basic YTpi"])
    assert "token" in _password_cause([b"Authorization: Bearer own"])
    assert "no Authorization" in _password_cause([b"Accept: */*"])


class CountedTenants(list[str]):
    """Counts the queues that a search visits."""

    lookups = 0

    def __contains__(self, tenant: object) -> bool:
        self.lookups += 1
        return super().__contains__(tenant)


@pytest.mark.parametrize("status", ["", "2xx"])
def test_a_poll_visits_only_the_most_recently_active_apps(status: str) -> None:
    request = summarize("ok", entry())._replace(tenant="shop")
    log = RecentRequestLog()
    log.add(request._replace(app_id=f"app-{n}", started=n) for n in reversed(range(9_000)))
    log.add([request._replace(app_id="app-0", started=9_000)])
    tenants = CountedTenants(["shop"])
    found = log.find(3, status=status, tenants=tenants)
    assert [item.app_id for item in found] == ["app-0", "app-8999", "app-8998"]
    assert tenants.lookups < 10


def test_a_search_finds_the_newest_match_in_a_less_active_app() -> None:
    request = summarize("ok", entry())
    log = RecentRequestLog()
    log.add([request._replace(app_id="busy", path="/hook", started=1)])
    log.add([request._replace(app_id="quiet", path="/hook", started=2)])
    log.add([request._replace(app_id="busy", started=3)])
    assert [item.app_id for item in log.find(1, text="/hook")] == ["quiet"]


def test_traffic_is_heavy_only_while_samples_are_fresh() -> None:
    request = summarize("ok", entry(start=time.monotonic()), sampled=True)
    requests = [_describe(request, "east/gw-1")]
    ended = datetime.fromisoformat(requests[0].time).timestamp() + request.seconds
    assert _is_sampling(requests, ended + 1)
    assert not _is_sampling(requests, ended + FRESH_SECONDS + 1)


def test_a_redirect_to_sign_in_is_attributed_to_the_gateway() -> None:
    request = summarize("ok", entry(status=302, cluster=None))
    assert "The gateway answered" in _describe(request, "east/gw-1").message


def row(started: float, gateway: str = "east/gw-1", **changes: Any) -> dict[str, Any]:
    """Return a listed request. All have the same request ID, status and URL."""
    request = summarize("app_refused", entry(start=started, status=422))._replace(**changes)
    return _describe(request, gateway).model_dump()


def test_following_prints_a_request_once_even_if_its_id_is_reused() -> None:
    seen = SeenRequests()
    polls: tuple[list[int], ...] = ([1], [1], [], [1], [1, 1], [1, 2], [2, 3], [4])
    new = [len(seen.take_new([row(started) for started in poll])) for poll in polls]
    assert new == [1, 0, 0, 0, 1, 1, 1, 1]


@pytest.mark.parametrize("order", [1, -1])
def test_following_prints_a_forwarded_request_once(order: int) -> None:
    seen = SeenRequests()
    for started in (1, 2):
        records = [row(started, host_id="", attempts=1), row(started, "west/gw-2", sender="east")]
        assert [len(seen.take_new([record])) for record in records[::order]] == [1, 0]
