"""The records of ended sessions are bounded, and no limit revives a session."""

import pytest

from smartgw.features.sign_in.data import sign_outs
from smartgw.features.sign_in.data.sign_outs import (
    MAX_SESSIONS,
    PAUSE_MS,
    SESSION_SECONDS,
    SignOut,
    keys_for,
    plan_sign_out,
)
from smartgw.proxy.worker.topics import merge_into

NOW = 1_800_000_000_000
DAY_MS = 86_400_000
MONTH_SECONDS = 30 * 86_400
SessionId = tuple[str, str, str, int]


class Records:
    def __init__(self) -> None:
        self.stored: dict[str, SignOut] = {}

    def end(self, session: SessionId, now: int = NOW, lifetime: int = SESSION_SECONDS) -> None:
        tenant, realm, user, start = session
        ended = SignOut(tenant=tenant, realm=realm, user=user, sessions=(start,), lifetime=lifetime)
        merge_into(self.stored, plan_sign_out(list(self.stored.values()), ended, now))

    def has_ended(self, session: SessionId) -> bool:
        keys = self.stored.keys() & keys_for(*session[:3])
        return any(self.stored[key].ends(session[3]) for key in keys)


def test_signing_out_too_often_affects_only_that_person_in_that_app() -> None:
    records = Records()
    sessions = [("acme", "wiki", "eve", NOW - age) for age in range(MAX_SESSIONS + 1)]
    for session in sessions:
        records.end(session)
    assert [record.sessions for record in records.stored.values()] == [()]
    assert all(map(records.has_ended, [*sessions, ("acme", "wiki", "eve", NOW + PAUSE_MS)]))
    assert not records.has_ended(("acme", "wiki", "eve", NOW + PAUSE_MS + 1))
    assert not records.has_ended(("acme", "wiki", "ann", NOW))
    assert not records.has_ended(("acme", "shop", "eve", NOW))


def test_a_flood_of_accounts_affects_only_its_own_app(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sign_outs, "MAX_PEOPLE", 10)
    records = Records()
    sessions = [("acme", "wiki", "ann", NOW - 500), ("rival", "shop", "ann", NOW - 500)]
    sessions += [("acme", "forum", f"bot-{age}", NOW - age) for age in range(50)]
    for session in sessions:
        records.end(session)
    assert len(records.stored) == 12
    assert all(map(records.has_ended, sessions))
    assert not records.has_ended(("acme", "wiki", "bob", NOW - 600))
    assert not records.has_ended(("rival", "shop", "bob", NOW - 600))
    assert not records.has_ended(("acme", "forum", "bob", NOW + 1))


def test_signing_out_every_day_ends_old_sessions_without_a_pause() -> None:
    records = Records()
    sessions = [("acme", "~staff", "ann", NOW + day * DAY_MS) for day in range(MAX_SESSIONS + 1)]
    for session in sessions:
        records.end(session, session[3] + 1, MONTH_SECONDS)
    assert all(map(records.has_ended, sessions))
    assert [len(record.sessions) for record in records.stored.values()] == [1]
    assert not records.has_ended(("acme", "~staff", "ann", sessions[-1][3] + 2))


@pytest.mark.parametrize("max_people", [1, 10])
def test_a_record_lasts_as_long_as_its_longest_session(
    monkeypatch: pytest.MonkeyPatch, max_people: int
) -> None:
    monkeypatch.setattr(sign_outs, "MAX_PEOPLE", max_people)
    records = Records()
    long = ("acme", "~staff", "ann", NOW)
    records.end(long, NOW, MONTH_SECONDS)
    for day, user in ((1, "ann"), (2, "bob"), (3, "eve"), (29, "ann")):
        records.end(("acme", "~staff", user, NOW + day * DAY_MS), NOW + day * DAY_MS, 300)
        assert records.has_ended(long)


def test_a_flood_of_policies_affects_only_its_own_tenant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sign_outs, "MAX_PEOPLE", 10)
    monkeypatch.setattr(sign_outs, "MAX_REALMS", 5)
    records = Records()
    sessions = [("acme", f"~policy-{age}", "account:a", NOW - age) for age in range(50)]
    for session in sessions:
        records.end(session, NOW, MONTH_SECONDS)
    assert len(records.stored) == 16
    assert all(map(records.has_ended, sessions))
    assert not records.has_ended(("rival", "~policy-49", "account:a", NOW - 49))


def test_a_limit_ends_longer_sessions_for_good() -> None:
    records = Records()
    for age in range(MAX_SESSIONS + 1):
        records.end(("acme", "~staff", "account:a", NOW - age), NOW, 300)
    later = NOW + 300 * DAY_MS
    records.end(("acme", "~staff", "account:b", later), later)
    assert records.has_ended(("acme", "~staff", "account:a", NOW - DAY_MS))


def test_expired_sessions_are_forgotten() -> None:
    records = Records()
    records.end(("acme", "wiki", "ann", NOW))
    records.end(("acme", "wiki", "bob", NOW))
    later = NOW + SESSION_SECONDS * 1000 + 1
    records.end(("acme", "wiki", "bob", later), later)
    assert [record.sessions for record in records.stored.values()] == [(later,)]
