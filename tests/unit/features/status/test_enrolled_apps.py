"""The stored enrollments decide which apps should have a host."""

from dataclasses import replace

from smartgw.control.live_status import LiveState
from smartgw.features.hosts.records import enrollment_key, token_key
from smartgw.features.hosts.tokens import EnrollmentToken, digest_of
from smartgw.features.status.apps.decide import SERVED, fault
from smartgw.features.status.apps.enrolled import CONNECT_SECONDS, EnrolledApps
from smartgw.state.config_state import ConfigState
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey

KEY = PublicKey.parse("ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo")
UNUSED = EnrollmentToken("t1", digest_of("secret"), ("shop",), uses=2, expires=1, cluster="west")
USED = UNUSED.enroll("h1", KEY)


def test_an_app_is_expected_from_the_end_of_the_wait_until_its_last_host_is_revoked() -> None:
    changed: list[str] = []
    apps = EnrolledApps(changed.append)
    state = ConfigState()

    def store(key: str, record: Enrollment | EnrollmentToken | None) -> None:
        nonlocal state
        state, diff = state.with_change({key: record})
        apps.apply(state, diff)

    store(token_key("t1"), USED)
    store(token_key("t2"), replace(UNUSED, token_id="t2", apps=("invited",)))
    apps.refresh(0)
    apps.refresh(CONNECT_SECONDS - 1)
    assert not apps.expected
    apps.refresh(CONNECT_SECONDS)
    assert (apps.expected, changed) == ({"shop"}, ["shop"])

    store(token_key("t1"), replace(USED, last_used=5))
    store(enrollment_key("east", "h2"), Enrollment("h2", KEY, "east", ("shop", "blog-*")))
    store(token_key("t1"), USED.revoke(KEY))
    apps.refresh(100)
    apps.refresh(200)
    assert (apps.expected, changed) == ({"shop"}, ["shop"])

    store(enrollment_key("east", "h2"), None)
    assert (apps.expected, changed) == (set(), ["shop", "shop"])


def test_an_app_that_has_lost_a_wildcard_host_is_down_until_the_host_is_revoked() -> None:
    changed: list[str] = []
    apps = EnrolledApps(changed.append)
    key = enrollment_key("east", "h1")
    state, diff = ConfigState().with_change({key: Enrollment("h1", KEY, "east", ("blog-*",))})
    apps.apply(state, diff)
    pending = fault("no_hosts", "blog-1", LiveState.PENDING, where="", option="")

    assert apps.with_lost_hosts("blog-new", pending, pending) == pending
    assert apps.with_lost_hosts("shop", pending, SERVED) == pending
    down = apps.with_lost_hosts("blog-1", pending, SERVED)
    assert down.state is LiveState.DOWN
    assert apps.with_lost_hosts("blog-1", pending, down) == down

    apps.apply(*state.with_change({key: None}))
    assert changed == ["blog-1"]
    assert apps.with_lost_hosts("blog-1", pending, down) == pending


def test_an_app_that_ran_before_a_restart_is_down_once_its_host_is_overdue() -> None:
    changed: list[str] = []
    apps = EnrolledApps(changed.append)
    record = {enrollment_key("east", "h1"): Enrollment("h1", KEY, "east", ("blog-*",))}
    apps.apply(*ConfigState().with_change(record))
    pending = fault("no_hosts", "blog-1", LiveState.PENDING, where="", option="")
    apps.resume(dict.fromkeys(("blog-1", "blog-back", "blog-moved", "blog-reused"), "acme"))
    apps.forget("blog-reused")
    waiting = {"blog-1": "acme", "blog-new": "acme", "blog-moved": "rival", "blog-reused": "acme"}

    def down() -> list[str]:
        return [app for app in waiting if apps.with_lost_hosts(app, pending, pending) != pending]

    apps.find_lost_hosts(0, waiting.get)
    apps.find_lost_hosts(CONNECT_SECONDS - 1, waiting.get)
    assert changed == down() == []
    apps.find_lost_hosts(CONNECT_SECONDS, waiting.get)
    assert changed == down() == ["blog-1"]


def test_an_app_that_was_down_before_a_restart_stays_down_while_it_has_an_enrollment() -> None:
    apps = EnrolledApps(lambda _: None)
    record = {enrollment_key("east", "h1"): Enrollment("h1", KEY, "east", ("shop", "blog-*"))}
    apps.apply(*ConfigState().with_change(record))
    pending = fault("no_hosts", "shop", LiveState.PENDING, where="", option="")
    names = ("shop", "blog-1", "revoked")
    states = [apps.with_lost_hosts(name, pending, None, was_down=True).state for name in names]
    assert states == [LiveState.DOWN, LiveState.DOWN, LiveState.PENDING]
    assert apps.with_lost_hosts("shop", pending, None) == pending


def test_an_app_that_enrolled_while_the_gateway_watched_is_down_only_after_a_host() -> None:
    apps = EnrolledApps(lambda _: None)
    apps.watching_since = -1
    record = {enrollment_key("east", "h1"): Enrollment("h1", KEY, "east", ("shop",))}
    apps.apply(*ConfigState().with_change(record))
    apps.refresh(0)
    apps.refresh(CONNECT_SECONDS)
    pending = fault("no_hosts", "shop", LiveState.PENDING, where="", option="")
    assert (apps.expected, apps.with_lost_hosts("shop", pending, pending)) == (set(), pending)
    assert apps.with_lost_hosts("shop", pending, SERVED).state is LiveState.DOWN
    assert apps.expected == {"shop"}
