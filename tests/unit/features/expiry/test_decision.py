"""An app expires only on evidence."""

import math
from dataclasses import replace

import pytest

from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.records import App
from smartgw.features.changes.api.deletions import Deletions
from smartgw.features.expiry.decision import RETRY_SECONDS, Verdict, first_check, judge, plan_expiry
from smartgw.features.expiry.schedule import Schedule
from smartgw.features.expiry.uptime import SETTLING_SECONDS, TICK_SECONDS, Uptime
from smartgw.routing.app_config import AppState
from smartgw.state.config_state import ConfigState, Draft, Stored
from smartgw.state.kinds import key_of

HOUR, DAY = 3_600, 86_400
WRITTEN = 1_800_000_000.0
IDLE = App("preview", tenant="acme", expire_after=DAY)
TIMED = App("preview", tenant="acme", expires_at=WRITTEN + DAY)
STARTED = Uptime().at(WRITTEN + 1)


def state_with(*entries: Stored, restored_at: float = 0.0) -> ConfigState:
    draft = Draft(ConfigState(restored_at=restored_at))
    for entry in entries:
        draft.set_entry(key_of(entry.record), entry)
    return draft.build(1, "bucket")[0]


def stored(record: object, after: float = 0.0) -> Stored:
    return Stored(record, 1, WRITTEN + after, 0)


def running(uptime: Uptime, until: float) -> Uptime:
    while uptime.noted < WRITTEN + until:
        uptime = uptime.at(min(uptime.noted + TICK_SECONDS, WRITTEN + until))
    return uptime


def verdict(app: App, uptime: Uptime, *others: Stored, quiet: float | None = math.inf) -> Verdict:
    return judge(state_with(stored(app), *others), stored(app), uptime, quiet, uptime.noted)


def test_the_earlier_field_decides() -> None:
    both = replace(TIMED, expire_after=HOUR)
    assert first_check(stored(App("shop"))) == math.inf
    assert first_check(stored(both)) == WRITTEN + HOUR
    assert verdict(both, running(STARTED, HOUR + 1)).cause == "expire_after"
    assert verdict(both, running(STARTED, DAY - 9), quiet=0) == Verdict(None, WRITTEN + DAY)
    assert verdict(both, running(STARTED, DAY), quiet=None).cause == "expires_at"


@pytest.mark.parametrize(("quiet", "wait"), [(HOUR, DAY - HOUR), (None, RETRY_SECONDS)])
def test_a_visit_or_a_silent_gateway_keeps_an_app(quiet: float | None, wait: float) -> None:
    uptime = running(STARTED, 2 * DAY)
    assert verdict(IDLE, uptime, quiet=quiet) == Verdict(None, uptime.noted + wait)


def test_the_time_in_which_all_gateways_were_off_does_not_count() -> None:
    uptime = running(running(STARTED, HOUR + 1).at(WRITTEN + 9 * DAY), 9 * DAY + 2 * HOUR)
    assert verdict(IDLE, uptime) == Verdict(None, uptime.noted + DAY - 3 * HOUR)
    assert verdict(IDLE, running(uptime, 10 * DAY - HOUR)).cause == "expire_after"


def test_a_clock_that_jumps_can_be_corrected() -> None:
    jumped = running(STARTED, HOUR).at(WRITTEN + 400 * DAY)
    assert verdict(TIMED, jumped) == Verdict(None, jumped.noted + SETTLING_SECONDS)
    assert verdict(TIMED, running(jumped, 400 * DAY + SETTLING_SECONDS)).cause == "expires_at"
    corrected = running(jumped.at(WRITTEN + 2 * HOUR), 4 * HOUR)
    assert verdict(TIMED, corrected) == Verdict(None, WRITTEN + DAY)
    assert verdict(IDLE, corrected) == Verdict(None, WRITTEN + 2 * HOUR + DAY)


def test_a_gateway_with_a_wrong_clock_deletes_nothing() -> None:
    uptime = STARTED
    for minute in range(1, 300):
        uptime = uptime.at(WRITTEN + 60 * minute).at(WRITTEN + 60 * minute + 7 * DAY)
        assert verdict(TIMED, uptime).cause is verdict(IDLE, uptime).cause is None


def test_forgotten_gaps_never_count_as_uptime() -> None:
    uptime = STARTED
    for _ in range(500):
        uptime = uptime.at(uptime.noted + HOUR)
    assert len(uptime.gaps) <= 100
    assert uptime.seconds_between(WRITTEN, uptime.noted) == 0


def test_a_restore_or_a_rollback_deletes_nothing() -> None:
    uptime = running(STARTED, 3 * DAY)
    now = uptime.noted
    for app, expected in ((TIMED, Verdict(is_outdated=True)), (IDLE, Verdict(None, now + HOUR))):
        after = 2 * DAY + HOUR
        restored = state_with(stored(app), restored_at=WRITTEN + after)
        assert judge(restored, stored(app), uptime, math.inf, now) == expected
        written = stored(app, after)
        assert judge(state_with(written), written, uptime, math.inf, now) == expected


def test_an_app_that_nobody_can_visit_is_not_idle() -> None:
    uptime = running(STARTED, 2 * DAY)
    assert verdict(replace(IDLE, state=AppState.SUSPENDED), uptime) == Verdict()
    for app in (IDLE, TIMED):
        assert verdict(app, uptime, stored(Tenant("acme", suspended=True))).cause is None
    resumed = stored(Tenant("acme"), 2 * DAY - HOUR)
    assert verdict(IDLE, uptime, resumed) == Verdict(None, uptime.noted + DAY - HOUR)


def test_an_app_that_has_just_got_more_time_stays() -> None:
    assert plan_expiry(Deletions(), stored(TIMED), state_with(stored(TIMED)))
    assert not plan_expiry(Deletions(), stored(TIMED), state_with(stored(TIMED, after=5)))


def test_the_schedule_keeps_nothing_of_removed_keys() -> None:
    schedule = Schedule()
    for number in range(100):
        schedule.set(str(number), 1_000 - number)
        schedule.set(str(number), number)
    assert [*schedule.postpone_due(1, until=50)] == ["0", "1"]
    assert not schedule.is_due(1.5)
    for number in range(100):
        schedule.set(str(number), math.inf)
    assert not schedule.is_due(math.inf)
