"""Over real sockets: which upstream a route selects, and the request that it
receives.
"""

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
from tests.support.apps.upstreams import Connection, Upstream, serve
from tests.support.clusters.faulty_networks import request_count, respond_as
from tests.support.clusters.rules_clusters import (
    URL_HOSTNAME,
    RulesFederation,
    TlsServer,
    explain_request,
)
from tests.support.gateways.gateway import BASE_DOMAIN, Host, wait_until
from tests.support.processes.servers import free_port

CALLERS = [f"caller-{number}" for number in range(60)]
_numbers = count()


@pytest.fixture(scope="module")
def two_clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RulesFederation]:
    """Two clusters that share their state."""
    folder = tmp_path_factory.mktemp("upstreams")
    with RulesFederation(
        folder, url_check_interval=0.1, url_ejection_time=1.0, connect_timeout=10.0
    ) as two_clusters:
        yield two_clusters


# ---- 15.9, 15.11: the request is the same in every cluster ----


class Placement(NamedTuple):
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
def placements(two_clusters: RulesFederation) -> dict[str, Placement]:
    """Three placements: c1 serves the apps, c2 owns them, or c1 owns them but only c2 has hosts."""
    result = {}
    for name, owner, cluster in (
        ("local", "c1", "c1"),
        ("forwarded", "c2", "c2"),
        ("failed over", "c1", "c2"),
    ):
        app, other = two_clusters.app(owner), two_clusters.app(owner)
        hosts = {
            "v1": two_clusters.host(cluster, app, version="1.9"),
            "v2": two_clusters.host(cluster, app, version="2.1"),
            "other": two_clusters.host(cluster, other),
        }
        two_clusters.put(other, {"tenant": "acme"})
        upstreams = {"v2": {"hosts": {"version": "2.*"}}, "pay": {"app": other}}
        two_clusters.set_rules(app, {**RULES, "upstreams": upstreams}, label=f"label-{app}")
        result[name] = Placement(app, other, hosts)
    return result


@pytest.mark.parametrize("target", ROWS)
def test_request_is_identical_in_every_cluster(
    two_clusters: RulesFederation, placements: dict[str, Placement], target: str
) -> None:
    """The path and all headers are the same whether the host is in the local
    cluster, the owner cluster or a failover cluster.
    """
    expected_target, expected_upstream, forwarded, expected_host = ROWS[target]
    heads = []
    for name, placement in placements.items():
        hostname = f"label-{placement.app}.{BASE_DOMAIN}"
        answer = two_clusters.gateways["c1"].request(
            hostname, target, "GET", "X-Own: 1", "Cookie: a=b"
        )
        assert answer.status == 200, (name, answer.body)
        assert answer.header("x-failover-cluster") == ("c2" if name == "failed over" else "")
        reached_hosts = [
            host_name
            for host_name, host in placement.hosts.items()
            if request_count(host, expected_target)
        ]
        assert (
            set(reached_hosts)
            <= {"app": {"v1", "v2"}, "v2": {"v2"}, "other": {"other"}}[expected_upstream]
        ), name
        echoed = json.loads(answer.body)
        assert echoed["raw_target"] == expected_target
        fields = {key.lower(): value for key, value in echoed["headers"]}
        names = {"app": hostname, "label": hostname, "other": f"{placement.other}.{BASE_DOMAIN}"}
        assert (fields["host"], fields["x-forwarded-host"]) == (
            names[expected_host],
            names[forwarded],
        )
        assert ("x-set" in fields, "x-own" in fields) == (
            expected_target[:4] == "/two",
            expected_target[:4] != "/two",
        )
        for header in ("via", "x-request-id"):
            del fields[header]
        text = json.dumps(fields).replace(placement.other, "OTHER").replace(placement.app, "APP")
        heads.append(json.loads(text))
    assert heads[0] == heads[1] == heads[2]


@pytest.mark.parametrize("at", ["c1", "c2"])
def test_write_goes_to_owner_of_upstream_app(
    two_clusters: RulesFederation, placements: dict[str, Placement], at: str
) -> None:
    """A write from any cluster goes to the owner of the upstream app, not the route's."""
    other, host = placements["forwarded"].other, placements["forwarded"].hosts["other"]
    rules = {
        "routes": [{"name": "pay", "match": [{"prefix": "/"}], "to": "pay"}],
        "upstreams": {"pay": {"app": other}},
    }
    app = two_clusters.app("c1")
    two_clusters.set_rules(app, rules)
    answer = two_clusters.gateways[at].request(
        two_clusters.hostname(app), f"/write-{at}", "POST", body=b"x"
    )
    assert (answer.status, request_count(host, f"/write-{at}")) == (200, 1)


def test_rewrite_to_reserved_path_is_rejected(
    two_clusters: RulesFederation, placements: dict[str, Placement]
) -> None:
    """Stripping a prefix cannot be used to make a host sign a challenge."""
    placement = placements["local"]
    target = "/api/.well-known/smartgw/challenge"
    answer = two_clusters.gateways["c1"].request(
        f"label-{placement.app}.{BASE_DOMAIN}", target, "POST"
    )
    assert (answer.status, b"reserved_path" in answer.body) == (404, True)


def test_suspended_or_missing_upstream_app_is_reported(two_clusters: RulesFederation) -> None:
    """A suspended upstream app is reported as suspended, and an app that the tenant no
    longer has results in a 502.
    """
    other, app = two_clusters.app("c1"), two_clusters.app("c1")
    two_clusters.host("c1", other)
    two_clusters.put(other, {"tenant": "acme"})
    rules = {
        "routes": [{"name": "all", "to": "other"}],
        "upstreams": {"other": {"app": other}},
    }
    two_clusters.set_rules(app, rules)
    send = two_clusters.gateways["c1"].request
    assert send(two_clusters.hostname(app)).status == 200
    two_clusters.put(other, {"tenant": "acme", "state": "suspended"})
    wait_until(
        lambda: b"app_suspended" in send(two_clusters.hostname(app)).body, description="suspended"
    )
    two_clusters.put(other, {"tenant": "another", "state": "active"})
    wait_until(
        lambda: b"unresolved_upstream" in send(two_clusters.hostname(app)).body, description="gone"
    )
    assert send(two_clusters.hostname(app)).status == 502


# ---- 15.12: weights ----


def test_callers_stick_to_their_upstream(two_clusters: RulesFederation) -> None:
    """Both gateways assign callers by the same formula, and `hosts` excludes hosts matched
    by a version. If an upstream has no hosts, the next upstream serves without errors.
    """
    app = two_clusters.app("c1")
    hosts = {
        name: two_clusters.host("c1", app, respond_as(name), version=name) for name in ("v1", "v2")
    }
    to = {"v2": 30, "hosts": 70}
    rules = {
        "routes": [{"name": "all", "to": to}],
        "upstreams": {"v2": {"hosts": {"version": "v2"}}},
    }
    two_clusters.set_rules(app, rules, sticky={"header": "X-User"})

    def served_by(cluster_id: str, caller: str, method: str = "GET") -> str:
        answer = two_clusters.gateways[cluster_id].request(
            two_clusters.hostname(app), "/", method, f"X-User: {caller}"
        )
        assert answer.status == 200, answer.body
        return answer.header("x-host-of")

    names = {"v2": "v2", "hosts": "v1"}
    expected = {
        caller_id: names[upstreams_of([*to.items()], app, "all", caller_id)[0]]
        for caller_id in CALLERS
    }
    assert set(expected.values()) == {"v1", "v2"}
    for cluster_id in ("c1", "c2"):
        assert {caller_id: served_by(cluster_id, caller_id) for caller_id in CALLERS} == expected
    hosts["v2"].upstream.kill()
    for cluster_id, method in (("c1", "POST"), ("c2", "GET"), ("c2", "POST")):
        assert {served_by(cluster_id, caller_id, method) for caller_id in CALLERS} == {"v1"}
        assert two_clusters.metric(cluster_id, "smartgw_upstream_fallbacks_total") >= 1


def test_sticky_cookie_applies_from_first_request(two_clusters: RulesFederation) -> None:
    """The first response sets the caller cookie, and the caller stays on the same upstream
    (ingress-nginx 12444). Apps do not see the cookie.
    """
    app = two_clusters.app("c1")
    for version in ("v1", "v2"):
        two_clusters.host("c1", app, version=version)
    rules = {
        "routes": [{"name": "all", "to": {"v1": 50, "v2": 50}}],
        "upstreams": {name: {"hosts": {"version": name}} for name in ("v1", "v2")},
    }
    two_clusters.set_rules(app, rules, sticky="cookie")
    reached: Counter[str] = Counter()
    for _ in range(20):
        first = two_clusters.gateways["c1"].request(
            two_clusters.hostname(app), f"/{next(_numbers)}"
        )
        pairs = [value.partition(b";")[0].decode() for value in first.header_values("set-cookie")]
        assert [pair.partition("=")[0] for pair in pairs] == ["smartgw_host", "smartgw_caller"]
        caller = pairs[1].partition("=")[2]
        version = upstreams_of([("v1", 50), ("v2", 50)], app, "all", caller)[0]
        reached[version] += 1
        for cluster_id in ("c1", "c2"):
            target = f"/{next(_numbers)}"
            repeated = two_clusters.gateways[cluster_id].request(
                two_clusters.hostname(app), target, "GET", f"Cookie: a=b; {'; '.join(pairs)}"
            )
            assert repeated.header_values("set-cookie") == []
            assert ["cookie", "a=b"] in [
                [k.lower(), v] for k, v in json.loads(repeated.body)["headers"]
            ]
            hosts = [
                host for host in two_clusters.clusters["c1"].hosts if request_count(host, target)
            ]
            assert [host.version for host in hosts] == [version]
    assert len(reached) == 2


# ---- 15.9, 15.10: URL upstreams ----


def test_url_upstream_gets_its_own_host_and_path(
    two_clusters: RulesFederation, tmp_path: Path
) -> None:
    """Each cluster connects directly over TLS, without adding a slash (Kong 6287) or
    headers that are meant for hosts.
    """
    server = TlsServer(tmp_path, two_clusters.ca)
    remote_route = {"match": [{"prefix": "/far"}], "strip_path": True}
    hostname = two_clusters.app_with_upstream({"urls": [f"{server.url}/base/"]}, **remote_route)
    for cluster_id, rest in (("c1", ""), ("c1", "?y"), ("c1", "/"), ("c2", "/x//?y")):
        answer = two_clusters.gateways[cluster_id].request(
            hostname, f"/far{rest}", "POST", body=b"abc"
        )
        echoed = json.loads(answer.body)
        assert (echoed["raw_target"], echoed["body"]) == (f"/base{rest}", 3)
        fields = {key.lower(): value for key, value in echoed["headers"]}
        assert fields["host"] == server.url.removeprefix("https://")
        assert fields["x-forwarded-host"] == hostname
        assert [name for name in fields if name.startswith("x-smartgw-")] == []
    assert server.upstream.errors == []


def test_a_url_with_its_own_ca_and_host_header(
    two_clusters: RulesFederation, tmp_path: Path
) -> None:
    """An upstream's CA and Host apply to its health checks, but not to other
    upstreams.
    """
    authority = new_local_ca("private", URL_HOSTNAME, time.time())
    server = TlsServer(tmp_path, authority)
    with_ca = {"urls": [server.url], "ca": authority.root.decode()}
    ask = two_clusters.gateways["c1"].request
    requests = server.upstream.requests
    assert (
        ask(
            two_clusters.app_with_upstream({**with_ca, "host_header": "a.lan", "check": "/up"})
        ).status
        == 200
    )
    wait_until(lambda: any(request.raw_target == b"/up" for request in requests))
    assert {request.header("host") for request in requests} == {"a.lan"}
    assert ask(two_clusters.app_with_upstream(with_ca)).status == 200
    assert server.url.removeprefix("https://") in {request.header("host") for request in requests}
    assert ask(two_clusters.app_with_upstream({"urls": [server.url]})).status == 502
    assert (
        ask(two_clusters.app_with_upstream({**with_ca, "ca": two_clusters.ca.root.decode()})).status
        == 502
    )
    app = two_clusters.app("c1")
    two_clusters.put(app, {"tenant": "acme"})
    for invalid in (
        {"ca": "/etc/ssl/ca.pem"},
        {"host_header": "a\r\nX: y"},
        {"urls": ["unix:/run/app.sock"]},
    ):
        rules = {"upstreams": {"far": with_ca | invalid}}
        status, body = two_clusters.gateways["c1"].internal(
            f"/api/v3/apps/{app}/rules", "PUT", rules
        )
        assert 400 <= status < 500
        assert f"/upstreams/far/{next(iter(invalid))}".encode() in body
    server.upstream.close()


TLS_ERROR_MESSAGES = {
    "name": "mismatch",
    "issuer": "certificate",
    "expired": "has expired",
    "key": "does not match the pinned key",
    "none": "",
}


@pytest.mark.parametrize("defect", TLS_ERROR_MESSAGES)
def test_server_that_fails_tls_verification_gets_no_request(
    two_clusters: RulesFederation, tmp_path: Path, defect: str
) -> None:
    """The server needs a certificate for its name or, if a key is pinned, that key. Operators
    can see why verification failed.
    """
    name = f"other.{URL_HOSTNAME}" if defect in ("name", "none") else URL_HOSTNAME
    ca = (
        new_local_ca("unknown", URL_HOSTNAME, time.time())
        if defect == "issuer"
        else two_clusters.ca
    )
    server = TlsServer(tmp_path, ca, name, time.time() - 1e9 if defect == "expired" else 0)
    upstream: dict[str, Any] = {"urls": [server.url]}
    if defect == "none":
        upstream["key"] = server.key
    elif defect == "key":
        upstream["key"] = f"sha256//{'A' * 43}="
    hostname = two_clusters.app_with_upstream(upstream)
    answer = two_clusters.gateways["c1"].request(hostname)
    assert answer.status == (200 if defect == "none" else 502)
    assert len(server.upstream.requests) == (defect == "none")
    host_report = explain_request(two_clusters.gateways["c1"], hostname)["attempts"][0]["hosts"][0]
    assert (host_report["host_id"], host_report["address"]) == (server.url, server.url)
    assert TLS_ERROR_MESSAGES[defect] in host_report["error"]
    assert bool(host_report["error"]) == (defect != "none")


def test_forbidden_addresses_are_never_dialed(two_clusters: RulesFederation) -> None:
    """Forbidden upstream addresses are never dialed.

    These are private addresses, gateway addresses, and plain HTTP outside host_networks.
    """
    gateway_port = two_clusters.gateways["c2"].port
    for url in ("http://192.0.2.1", "https://10.0.0.5", f"http://127.0.0.1:{gateway_port}"):
        hostname = two_clusters.app_with_upstream({"urls": [url]})
        # Explain before any request, to simulate a worker that has not tried the URL.
        host = explain_request(two_clusters.gateways["c2"], hostname)["attempts"][0]["hosts"][0]
        assert host["error"].startswith("address_refused: "), url
        answer = two_clusters.gateways["c2"].request(hostname)
        assert (answer.status, b"upstream_unverified" in answer.body) == (502, True), url


def test_a_url_cannot_pose_as_a_write_guard(two_clusters: RulesFederation) -> None:
    """The client would otherwise be told that a delivered write is safe to retry."""

    def misdirect(connection: Connection) -> None:
        connection.request()
        connection.reply(b"mine", "421 Misdirected Request", "X-Smartgw-Owner: c2; epoch=1")

    server = Upstream(misdirect)
    hostname = two_clusters.app_with_upstream({"urls": [server.address]})
    answer = two_clusters.gateways["c1"].request(hostname, "/", "POST", body=b"abc")
    assert (answer.status, answer.body) == (421, b"mine")
    server.close()


def test_failing_url_is_ejected_temporarily(two_clusters: RulesFederation) -> None:
    """Five consecutive failures result in 503s until the ejection time has passed."""
    port = free_port()
    hostname = two_clusters.app_with_upstream({"urls": [f"http://127.0.0.1:{port}"]})
    ask = two_clusters.gateways["c1"].request
    assert [ask(hostname).status for _ in range(6)] == [502] * 5 + [503]
    server = Upstream(serve, port=port)
    wait_until(lambda: ask(hostname).status == 200, description="the address is asked again")
    server.close()


def test_health_checks_remove_and_restore_url(two_clusters: RulesFederation) -> None:
    """A URL is removed after two failed checks and restored after two successful checks."""
    answers = {"status": "200 OK"}

    def script(connection: Connection) -> None:
        while True:
            request = connection.request()
            checked = request.raw_target == b"/healthz"
            connection.reply(b"checked", answers["status"] if checked else "200 OK")

    server = Upstream(script)
    hostname = two_clusters.app_with_upstream({"urls": [server.address], "check": "/healthz"})
    ask = two_clusters.gateways["c1"].request
    assert ask(hostname).status == 200
    answers["status"] = "500 No"
    wait_until(lambda: ask(hostname).status == 503, description="the checks fail")
    answers["status"] = "302 Found"
    wait_until(lambda: ask(hostname).status == 200, description="the checks pass")
    server.close()
