"""Every view says what clients get, on an installation made by `init` and with real timers.

Each case is a separate app, so that all cases of a test wait for the same timers.
"""

import itertools
import re
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial

import pytest

from smartgw_certs.local import LEAF_LIFETIME
from tests.support.apps.upstreams import Connection, Request
from tests.support.clients.tls import write_certificate
from tests.support.machines.observed_apps import App, Behavior, Site, Views, respond, run_site

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

AGREEMENT_SECONDS = 90
STREAM_HEAD = (
    b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
)
PARTIAL_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 1000\r\n\r\n<html>"
PLUGIN = "def before_request(request):\n    {}\n"


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with run_site(tmp_path_factory.mktemp("views")) as running:
        yield running


def disagreements(views: Views, apps: Collection[App], broken: Collection[str]) -> list[str]:
    """Describe where clients or views differ from exactly the `broken` apps being down."""
    found = []
    for app in apps:
        is_broken = app.id in broken
        if not app.clients_get(success=not is_broken):
            found.append(f"{app.id}: the clients' latest results are {list(app.results)}")
        for view, states in views.states.items():
            if states[app.id] != ("down" if is_broken else "live"):
                found.append(f"{app.id}: {view} says {states[app.id]}")
        for view, text in views.alarms.items():
            is_named = not {app.id, app.hostname}.isdisjoint(re.findall(r"[\w.-]*\w", text))
            if is_named != is_broken:
                found.append(f"{app.id}: {view} has {'a' if is_named else 'no'} critical problem")
    if views.apps_down != len(broken):
        found.append(f"the metrics count {views.apps_down} apps as down")
    expected = views.problems["API"] if broken else set()
    for view, rows in views.problems.items():
        if not (rows <= expected if view == "status" else rows == expected):
            found.append(f"{view} lists {rows} instead of {expected}")
    return found


def wait_for_agreement(site: Site, apps: Collection[App], broken: Collection[str] = ()) -> Views:
    deadline = time.monotonic() + AGREEMENT_SECONDS
    while found := disagreements(views := site.views(), apps, broken):
        assert time.monotonic() < deadline, "\n".join([*found, views.output])
        time.sleep(3)
    return views


def stream_events(connection: Connection, request: Request) -> None:
    connection.send(STREAM_HEAD)
    while not connection.wait_closed(2):
        connection.send(b"9\r\ndata: 1\n\n\r\n")


def hang(connection: Connection, request: Request) -> None:
    connection.wait_closed(600)


def truncate(connection: Connection, request: Request) -> None:
    connection.send(PARTIAL_RESPONSE)
    connection.close()


def reply_with(status: str) -> Behavior:
    return lambda connection, _: connection.reply(b"no", status)


def reply_after(seconds: float) -> Behavior:
    def behavior(connection: Connection, request: Request) -> None:
        if not connection.wait_closed(seconds):
            connection.reply()

    return behavior


def by_path(prefix: str, special: Behavior) -> Behavior:
    def behavior(connection: Connection, request: Request) -> None:
        is_special = request.raw_target.startswith(prefix.encode())
        (special if is_special else respond)(connection, request)

    return behavior


@contextmanager
def misbehaving(behavior: Behavior, site: Site, app: App) -> Iterator[None]:
    app.behavior = behavior
    yield
    app.behavior = respond


@contextmanager
def crashed_app(site: Site, app: App) -> Iterator[None]:
    app.server.kill()
    yield
    app.server.listen()


@contextmanager
def killed_host(site: Site, app: App) -> Iterator[None]:
    app.host.kill()
    yield
    site.start_host(app)


@contextmanager
def frozen_host(site: Site, app: App) -> Iterator[None]:
    app.host.send_signal(signal.SIGSTOP)
    yield
    app.host.send_signal(signal.SIGCONT)


@contextmanager
def draining_host(site: Site, app: App) -> Iterator[None]:
    """The host takes no new requests, and an endless stream keeps it from exiting."""
    app.behavior = by_path("/events", stream_events)
    with site.send(app, "/events") as stream:
        assert stream.head().status == 200
        app.host.send_signal(signal.SIGTERM)
        yield
        assert app.host.poll() is None
    app.host.wait(30)
    site.start_host(app)


@contextmanager
def raising_plugin(site: Site, app: App) -> Iterator[None]:
    plugin = site.folder / "plugins/guard.py"
    plugin.write_text(PLUGIN.format("raise LookupError('planted')"))
    site.set_rules(app, plugins=[{"python": {"file": plugin.name}}])
    yield
    plugin.write_text(PLUGIN.format("return None"))


@contextmanager
def dead_auth_service(site: Site, app: App) -> Iterator[None]:
    service = site.serve(respond)
    service.kill()
    site.set_rules(app, plugins=[{"forward_auth": {"url": service.address}}])
    yield
    service.listen()


@contextmanager
def dead_route_target(site: Site, app: App) -> Iterator[None]:
    target = site.serve(respond)
    target.kill()
    upstreams = {"legacy": {"urls": [target.address]}}
    site.set_rules(app, routes=[{"name": "all", "to": "legacy"}], upstreams=upstreams)
    yield
    target.listen()


@contextmanager
def route_to_missing_version(site: Site, app: App) -> Iterator[None]:
    upstreams = {"next": {"hosts": {"version": "2.*"}}}
    site.set_rules(app, routes=[{"name": "all", "to": "next"}], upstreams=upstreams)
    yield
    site.set_rules(app, routes=[{"name": "all"}])


def upload_certificate(site: Site, app: App, seconds_left: float) -> None:
    # The CA moves the whole validity period back by an hour.
    issued_at = time.time() + seconds_left + 3600 - LEAF_LIFETIME.total_seconds()
    files = write_certificate(site.folder, names=[app.hostname], now=issued_at)
    options = [f"--{kind}={path}" for kind, path in files.items()]
    site.run("certs", "upload", app.hostname, "--no-renew", *options)


@contextmanager
def expired_certificate(site: Site, app: App) -> Iterator[None]:
    upload_certificate(site, app, seconds_left=15)
    yield
    upload_certificate(site, app, LEAF_LIFETIME.total_seconds())


FAULTS: dict[str, Callable[[Site, App], AbstractContextManager[None]]] = {
    "hanging": partial(misbehaving, hang),
    "timing-out": partial(misbehaving, hang),
    "garbling": partial(misbehaving, lambda connection, _: connection.send(b"\0SSH-2.0\r\n\r\n")),
    "resetting": partial(misbehaving, lambda connection, _: connection.reset()),
    "truncating": partial(misbehaving, truncate),
    "erroring": partial(misbehaving, reply_with("500 Internal Server Error")),
    "crashed-app": crashed_app,
    "killed-host": killed_host,
    "frozen-host": frozen_host,
    "draining-host": draining_host,
    "raising-plugin": raising_plugin,
    "dead-auth": dead_auth_service,
    "dead-target": dead_route_target,
    "missing-version": route_to_missing_version,
    "expired_certificate": expired_certificate,
}
SETTINGS: dict[str, dict[str, object]] = {
    "timing-out": {"timeouts": {"response_headers": 1}},
    # This ID is not a DNS label, so the app has no hostname that the built-in CA covers.
    "expired_certificate": {"hostnames": ["secure.test"], "acme": False},
}


@pytest.mark.expected_traceback("LookupError: planted")
def test_every_view_reports_broken_apps_until_they_are_repaired(site: Site) -> None:
    apps = {name: site.add_app(name, **SETTINGS.get(name, {})) for name in (*FAULTS, "bystander")}
    upload_certificate(site, apps["expired_certificate"], LEAF_LIFETIME.total_seconds())
    for app in apps.values():
        site.visit(app)
    wait_for_agreement(site, apps.values())

    with ExitStack() as repairs:
        for name, fault in FAULTS.items():
            repairs.enter_context(fault(site, apps[name]))
        views = wait_for_agreement(site, apps.values(), broken=FAULTS)
        print(views.output)
        assert "#hosts_unreachable" not in views.output

    print(wait_for_agreement(site, apps.values()).output)


def test_harmless_traffic_raises_nothing(site: Site) -> None:
    behaviors: dict[str, Behavior] = {
        "long-polls": reply_after(25),
        "slow-model": reply_after(40),
        "event-streams": stream_events,
        "navigating-away": by_path("/search", reply_after(5)),
        "client-errors": reply_with("403 Forbidden"),
        "scanned": by_path("/.", reply_with("404 Not Found")),
        "one-bad-url": by_path("/report", reply_with("500 Internal Server Error")),
        "abandoned": by_path("/export", hang),
        "abandoned-idle": reply_after(10),
    }
    apps = {name: site.add_app(name) for name in behaviors}
    for app in apps.values():
        app.results.extend([True] * 3)
    wait_for_agreement(site, apps.values())
    site.webhook_events.clear()
    results: dict[str, set[int | None]] = defaultdict(set)
    numbers = itertools.count()

    def add_client(
        name: str, path: str, method: str = "GET", *, patience: float = 60, pause: float = 1
    ) -> None:
        source = f"127.0.1.{next(numbers) + 1}"
        paths = map(path.format, itertools.count())
        fetch = partial(site.fetch, apps[name], method=method, patience=patience, source=source)
        site.repeat(lambda: results[name].add(fetch(next(paths))), pause)

    def watch_events() -> None:
        with site.send(apps["event-streams"], "/events") as stream:
            results["event-streams"].add(stream.head().status)
            site.stopped.wait(8)

    for name, behavior in behaviors.items():
        apps[name].behavior = behavior
    for _ in range(6):
        add_client("long-polls", "/poll?after={}")
        add_client("slow-model", "/v1/chat/completions", "POST")
        site.repeat(watch_events)
        # These strangers send far more requests than the app's only real client.
        add_client("abandoned", "/export/{}", patience=4, pause=0.1)
    add_client("long-polls", "/poll?after={}", patience=10)
    add_client("navigating-away", "/search?q={}", patience=1)
    add_client("client-errors", "/account/{}")
    add_client("scanned", "/.env.{}", pause=0.3)
    add_client("scanned", "/%zz bad request {}", pause=0.3)
    # Three quarters of the app's requests fail. At nine tenths, it would be degraded.
    add_client("one-bad-url", "/report")
    add_client("abandoned-idle", "/{}", patience=0.05, pause=0.3)
    for name in ("navigating-away", "scanned", "one-bad-url", "abandoned"):
        add_client(name, "/", pause=3)

    deadline = time.monotonic() + AGREEMENT_SECONDS
    while time.monotonic() < deadline:
        views = site.views()
        assert disagreements(views, apps.values(), broken=()) == [], views.output
        time.sleep(5)

    assert [event for event in site.webhook_events if event["type"] == "problem.opened"] == []
    assert results == {
        "long-polls": {200, None},
        "slow-model": {200},
        "event-streams": {200},
        "navigating-away": {200, None},
        "client-errors": {403},
        "scanned": {200, 400, 404},
        "one-bad-url": {200, 500},
        "abandoned": {200, None},
        "abandoned-idle": {None},
    }
