"""15.9 to 15.12 over real sockets: which upstream a route selects, and the request that it
receives.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from smartgw.routing.rules.weights import upstreams_of
from smartgw_certs.local import new_local_ca
from tests.support.faulty_networks import answering_as, arrived
from tests.support.gateway import BASE_DOMAIN, Host, wait_until
from tests.support.rules_clusters import FAR, Ruled, TlsServer, explained
from tests.support.servers import free_port
from tests.support.upstreams import Connection, Upstream, serve

CALLERS = [f"caller-{number}" for number in range(60)]
_numbers = count()


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ruled]:
    """Two clusters that share their state."""
    folder = tmp_path_factory.mktemp("upstreams")
    with Ruled(folder, url_check_interval=0.1, url_ejection_time=1.0, connect_timeout=10.0) as two:
        yield two


# ---- 15.9, 15.11: the request is the same in every cluster ----


class Place(NamedTuple):
    """Two apps of one tenant and their hosts, in one particular placement across clusters."""

    app: str
    other: str
    hosts: dict[str, Host]


RULES: dict[str, Any] = {
    "routes": [
        {"name": "strip", "match": [{"prefix": "/api/"}], "strip_path": True},
        {"name": "new", "match": [{"prefix": "/new"}], "to": "v2"},
        {"name": "own", "match": [{"prefix": "/own"}], "preserve_host": False},
        {"name": "pay", "match": [{"prefix": "/pay/{id}"}], "to": "pay", "strip_path": True},
        {"name": "its", "match": [{"prefix": "/its"}], "to": "pay", "preserve_host": False},
        {
            "name": "changed",
            "match": [{"prefix": "/one"}],
            "to": "v2",
            "plugins": [
                {"rewrite": {"to": "/two{rest}"}},
                {"headers": {"request": {"set": {"X-Set": "by us"}, "remove": ["X-Own"]}}},
            ],
        },
    ]
}
ROWS = {
    "/api": ("/", "app", "app", "app"),
    "/api//x%2Fy/?a=1&b": ("//x%2Fy/?a=1&b", "app", "app", "app"),
    "/new/x?": ("/new/x?", "v2", "app", "app"),
    "/own": ("/own", "app", "app", "label"),
    "/pay/7/now": ("/now", "other", "app", "app"),
    "/its//": ("/its//", "other", "app", "other"),
    "/one/x?y=1": ("/two/x?y=1", "v2", "app", "app"),
}
"""Maps each path to the expected target, upstream, X-Forwarded-Host and Host."""


@pytest.fixture(scope="module")
def places(two: Ruled) -> dict[str, Place]:
    """Three placements: c1 serves the apps, c2 owns them, or c1 owns them but only c2 has hosts."""
    found = {}
    for name, owner, cluster in (
        ("local", "c1", "c1"),
        ("forwarded", "c2", "c2"),
        ("failed over", "c1", "c2"),
    ):
        app, other = two.app(owner), two.app(owner)
        hosts = {
            "v1": two.host(cluster, app, version="1.9"),
            "v2": two.host(cluster, app, version="2.1"),
            "other": two.host(cluster, other),
        }
        two.put(other, {"tenant": "acme"})
        upstreams = {"v2": {"hosts": {"version": "2.*"}}, "pay": {"app": other}}
        two.rule(app, {**RULES, "upstreams": upstreams}, label=f"label-{app}")
        found[name] = Place(app, other, hosts)
    return found


@pytest.mark.parametrize("target", ROWS)
def test_a_request_arrives_alike_wherever_its_host_is(
    two: Ruled, places: dict[str, Place], target: str
) -> None:
    """15.2, 15.9, 15.11: the path and all headers are the same whether the host is in the local
    cluster, the owner cluster or a failover cluster.
    """
    arrives, at, forwarded, named = ROWS[target]
    heads = []
    for name, place in places.items():
        hostname = f"label-{place.app}.{BASE_DOMAIN}"
        answer = two.gateways["c1"].request(hostname, target, "GET", "X-Own: 1", "Cookie: a=b")
        assert answer.status == 200, (name, answer.body)
        assert answer.header("x-failover-cluster") == ("c2" if name == "failed over" else "")
        asked = [some for some, host in place.hosts.items() if arrived(host, arrives)]
        assert set(asked) <= {"app": {"v1", "v2"}, "v2": {"v2"}, "other": {"other"}}[at], name
        got = json.loads(answer.body)
        assert got["raw_target"] == arrives
        fields = {key.lower(): value for key, value in got["headers"]}
        names = {"app": hostname, "label": hostname, "other": f"{place.other}.{BASE_DOMAIN}"}
        assert (fields["host"], fields["x-forwarded-host"]) == (names[named], names[forwarded])
        assert ("x-set" in fields, "x-own" in fields) == (
            arrives[:4] == "/two",
            arrives[:4] != "/two",
        )
        for field in ("via", "x-request-id"):
            del fields[field]
        text = json.dumps(fields).replace(place.other, "OTHER").replace(place.app, "APP")
        heads.append(json.loads(text))
    assert heads[0] == heads[1] == heads[2]


@pytest.mark.parametrize("at", ["c1", "c2"])
def test_a_write_goes_to_the_owner_of_the_app_that_is_asked(
    two: Ruled, places: dict[str, Place], at: str
) -> None:
    """15.9: this holds from any cluster, even if another cluster owns the app with the route."""
    other, host = places["forwarded"].other, places["forwarded"].hosts["other"]
    rules = {
        "routes": [{"name": "pay", "match": [{"prefix": "/"}], "to": "pay"}],
        "upstreams": {"pay": {"app": other}},
    }
    app = two.app("c1")
    two.rule(app, rules)
    answer = two.gateways[at].request(two.hostname(app), f"/write-{at}", "POST", body=b"x")
    assert (answer.status, arrived(host, f"/write-{at}")) == (200, 1)


def test_a_path_that_becomes_a_reserved_one_is_refused(
    two: Ruled, places: dict[str, Place]
) -> None:
    """3.1: stripping a prefix cannot be used to make a host sign a challenge."""
    place = places["local"]
    target = "/api/.well-known/smartgw/challenge"
    answer = two.gateways["c1"].request(f"label-{place.app}.{BASE_DOMAIN}", target, "POST")
    assert (answer.status, b"reserved_path" in answer.body) == (404, True)


def test_an_app_that_goes_is_told(two: Ruled) -> None:
    """15.9, 15.10: a suspended upstream app is reported as suspended, and an app that the tenant no
    longer has results in a 502.
    """
    other, app = two.app("c1"), two.app("c1")
    two.host("c1", other)
    two.put(other, {"tenant": "acme"})
    rules = {
        "routes": [{"name": "all", "to": "other"}],
        "upstreams": {"other": {"app": other}},
    }
    two.rule(app, rules)
    ask = two.gateways["c1"].request
    assert ask(two.hostname(app)).status == 200
    two.put(other, {"tenant": "acme", "state": "suspended"})
    wait_until(lambda: b"app_suspended" in ask(two.hostname(app)).body, description="suspended")
    two.put(other, {"tenant": "another"})
    wait_until(lambda: b"unresolved_upstream" in ask(two.hostname(app)).body, description="gone")
    assert ask(two.hostname(app)).status == 502


# ---- 15.12: weights ----


def test_callers_stay_at_their_upstream(two: Ruled) -> None:
    """15.12: both gateways assign callers by the same formula, and `hosts` excludes hosts matched
    by a version. If an upstream has no hosts, the next upstream serves without errors.
    """
    app = two.app("c1")
    hosts = {name: two.host("c1", app, answering_as(name), version=name) for name in ("v1", "v2")}
    to = {"v2": 30, "hosts": 70}
    rules = {
        "routes": [{"name": "all", "to": to}],
        "upstreams": {"v2": {"hosts": {"version": "v2"}}},
    }
    two.rule(app, rules, sticky={"header": "X-User"})

    def ask(at: str, caller: str, method: str = "GET") -> str:
        answer = two.gateways[at].request(two.hostname(app), "/", method, f"X-User: {caller}")
        assert answer.status == 200, answer.body
        return answer.header("x-host-of")

    names = {"v2": "v2", "hosts": "v1"}
    expected = {one: names[upstreams_of([*to.items()], app, "all", one)[0]] for one in CALLERS}
    assert set(expected.values()) == {"v1", "v2"}
    for at in ("c1", "c2"):
        assert {one: ask(at, one) for one in CALLERS} == expected
    hosts["v2"].upstream.kill()
    for at, method in (("c1", "POST"), ("c2", "GET"), ("c2", "POST")):
        assert {ask(at, one, method) for one in CALLERS} == {"v1"}
        assert two.metric(at, "smartgw_upstream_fallbacks_total") >= 1


def test_a_cookie_of_ours_counts_from_its_first_request(two: Ruled) -> None:
    """15.12: the first response sets the caller cookie, and the caller stays on the same upstream
    (ingress-nginx 12444). Apps do not see the cookie.
    """
    app = two.app("c1")
    for version in ("v1", "v2"):
        two.host("c1", app, version=version)
    rules = {
        "routes": [{"name": "all", "to": {"v1": 50, "v2": 50}}],
        "upstreams": {name: {"hosts": {"version": name}} for name in ("v1", "v2")},
    }
    two.rule(app, rules, sticky="cookie")
    reached: Counter[str] = Counter()
    for _ in range(20):
        first = two.gateways["c1"].request(two.hostname(app), f"/{next(_numbers)}")
        pairs = [value.partition(b";")[0].decode() for value in first.header_values("set-cookie")]
        assert [pair.partition("=")[0] for pair in pairs] == ["smartgw_host", "smartgw_caller"]
        caller = pairs[1].partition("=")[2]
        version = upstreams_of([("v1", 50), ("v2", 50)], app, "all", caller)[0]
        reached[version] += 1
        for at in ("c1", "c2"):
            target = f"/{next(_numbers)}"
            again = two.gateways[at].request(
                two.hostname(app), target, "GET", f"Cookie: a=b; {'; '.join(pairs)}"
            )
            assert again.header_values("set-cookie") == []
            assert ["cookie", "a=b"] in [
                [k.lower(), v] for k, v in json.loads(again.body)["headers"]
            ]
            hosts = [host for host in two.clusters["c1"].hosts if arrived(host, target)]
            assert [host.version for host in hosts] == [version]
    assert len(reached) == 2


# ---- 15.9, 15.10: URL upstreams ----


def test_an_address_gets_its_own_host_and_path(two: Ruled, tmp_path: Path) -> None:
    """15.9, 15.11: each cluster connects directly over TLS, without adding a slash (Kong 6287) or
    headers that are meant for hosts.
    """
    server = TlsServer(tmp_path, two.authority)
    far = {"match": [{"prefix": "/far"}], "strip_path": True}
    hostname = two.sent_to({"urls": [f"{server.url}/base/"]}, **far)
    for at, rest in (("c1", ""), ("c1", "?y"), ("c1", "/"), ("c2", "/x//?y")):
        answer = two.gateways[at].request(hostname, f"/far{rest}", "POST", body=b"abc")
        got = json.loads(answer.body)
        assert (got["raw_target"], got["body"]) == (f"/base{rest}", 3)
        fields = {key.lower(): value for key, value in got["headers"]}
        assert fields["host"] == server.url.removeprefix("https://")
        assert fields["x-forwarded-host"] == hostname
        assert [name for name in fields if name.startswith("x-smartgw-")] == []
    assert server.upstream.errors == []


def test_a_url_with_its_own_ca_and_host_header(two: Ruled, tmp_path: Path) -> None:
    """15.9, 15.11: the options also apply to health checks, but not to other users of the
    same URL.
    """
    authority = new_local_ca("private", FAR, time.time())
    server = TlsServer(tmp_path, authority)
    trusting = {"urls": [server.url], "ca": authority.root.decode()}
    ask = two.gateways["c1"].request
    requests = server.upstream.requests
    assert ask(two.sent_to({**trusting, "host_header": "a.lan", "check": "/up"})).status == 200
    wait_until(lambda: any(request.raw_target == b"/up" for request in requests))
    assert {request.one("host") for request in requests} == {"a.lan"}
    assert ask(two.sent_to(trusting)).status == 200
    assert server.url.removeprefix("https://") in {request.one("host") for request in requests}
    assert ask(two.sent_to({"urls": [server.url]})).status == 502
    assert ask(two.sent_to({**trusting, "ca": two.authority.root.decode()})).status == 502
    app = two.app("c1")
    two.put(app, {"tenant": "acme"})
    for wrong in (
        {"ca": "/etc/ssl/ca.pem"},
        {"host_header": "a\r\nX: y"},
        {"urls": ["unix:/run/app.sock"]},
    ):
        rules = {"upstreams": {"far": trusting | wrong}}
        status, body = two.gateways["c1"].internal(f"/api/v3/apps/{app}/rules", "PUT", rules)
        assert 400 <= status < 500
        assert f"/upstreams/far/{next(iter(wrong))}".encode() in body
    server.upstream.close()


FAULTS = {"name": "mismatch", "expired": "has expired", "key": "another key", "none": ""}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_server_that_does_not_prove_its_name_gets_nothing(
    two: Ruled, tmp_path: Path, fault: str
) -> None:
    """15.9: the server needs a certificate for its name or, if a key is pinned, that key. Operators
    can see why verification failed.
    """
    name = f"other.{FAR}" if fault in ("name", "none") else FAR
    server = TlsServer(
        tmp_path, two.authority, name, time.time() - 1e9 if fault == "expired" else 0
    )
    upstream: dict[str, Any] = {"urls": [server.url]}
    if fault == "none":
        upstream["key"] = server.key
    elif fault == "key":
        upstream["key"] = f"sha256//{'A' * 43}="
    hostname = two.sent_to(upstream)
    answer = two.gateways["c1"].request(hostname)
    assert answer.status == (200 if fault == "none" else 502)
    assert len(server.upstream.requests) == (fault == "none")
    told = explained(two.gateways["c1"], hostname)["attempts"][0]["hosts"][0]
    assert (told["host_id"], told["address"]) == (server.url, server.url)
    assert FAULTS[fault] in told["error"]
    assert bool(told["error"]) == (fault != "none")


def test_addresses_of_others_are_never_dialed(two: Ruled) -> None:
    """15.9, 2.5: this covers plain HTTP outside host_networks, private addresses and gateway
    addresses.
    """
    own = two.gateways["c2"].port
    for url in ("http://192.0.2.1", "https://10.0.0.5", f"http://127.0.0.1:{own}"):
        hostname = two.sent_to({"urls": [url]})
        # Explain before any request, to simulate a worker that has not tried the URL.
        host = explained(two.gateways["c2"], hostname)["attempts"][0]["hosts"][0]
        assert host["error"].startswith("address_refused: "), url
        answer = two.gateways["c2"].request(hostname)
        assert (answer.status, b"upstream_unverified" in answer.body) == (502, True), url


def test_an_address_that_fails_gets_nothing_for_a_while(two: Ruled) -> None:
    """15.10: five consecutive failures result in 503s until the ejection time has passed."""
    port = free_port()
    hostname = two.sent_to({"urls": [f"http://127.0.0.1:{port}"]})
    ask = two.gateways["c1"].request
    assert [ask(hostname).status for _ in range(6)] == [502] * 5 + [503]
    server = Upstream(serve, port=port)
    wait_until(lambda: ask(hostname).status == 200, description="the address is asked again")
    server.close()


def test_checks_take_an_address_out_and_back(two: Ruled) -> None:
    """15.10: a URL is removed after two failed checks and restored after two successful checks."""
    answers = {"status": "200 OK"}

    def script(connection: Connection) -> None:
        while True:
            request = connection.request()
            checked = request.raw_target == b"/healthz"
            connection.reply(b"checked", answers["status"] if checked else "200 OK")

    server = Upstream(script)
    hostname = two.sent_to({"urls": [server.address], "check": "/healthz"})
    ask = two.gateways["c1"].request
    assert ask(hostname).status == 200
    answers["status"] = "500 No"
    wait_until(lambda: ask(hostname).status == 503, description="the checks fail")
    answers["status"] = "302 Found"
    wait_until(lambda: ask(hostname).status == 200, description="the checks pass")
    server.close()
