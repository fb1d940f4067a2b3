"""Sticky sessions, including caller identification and the affinity cookie."""

import sys
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.proxy.load_balancer import pick_by_hash
from smartgw.proxy.sticky import StickySessions, cookies, host_token, strip_gateway_cookies
from smartgw.routing.app_config import AppConfig, read_sticky, write_sticky
from smartgw.routing.snapshot import HostEntry, VirtualHost
from smartgw.transport import headers
from smartgw_hosts.http.heads import HeadLimits, RequestHead, parse_request
from tests.support.gateways.gateway import identity_of

CALLERS = [b"caller-%d" % number for number in range(4_000)]


def entry(name: str, weight: int = 100, *, drained: bool = False) -> HostEntry:
    """Build a host entry with the given name."""
    key = identity_of(name).public_key
    return HostEntry(name, f"http://{name}:80", key, weight, drained)


HOSTS = tuple(entry(f"shop-{number}") for number in range(5))
TOKENS = [host_token("shop", host.host_id, host.key).decode() for host in HOSTS]


def request(*lines: str, target: str = "/") -> RequestHead:
    """Parse a request with the given header lines."""
    head = "\r\n".join([f"GET {target} HTTP/1.1", "Host: shop.test", *lines]).encode("latin1")
    return parse_request(head, headers.request_names(()), HeadLimits())


def route(sticky: object, hosts: tuple[HostEntry, ...] = HOSTS, *drained: HostEntry) -> VirtualHost:
    """Build the app's virtual host with the given `sticky` setting."""
    return VirtualHost("shop", hosts, (), AppConfig(sticky=read_sticky(sticky)), drained)


# ---- host selection ----


@given(st.lists(st.integers(1, 1000), min_size=2, max_size=12), st.binary(max_size=20), st.data())
def test_only_callers_of_a_removed_host_move(
    weights: list[int], caller: bytes, data: st.DataObject
) -> None:
    """Callers stay on a healthy host when other hosts change."""
    hosts = [entry(f"h{number}", weight) for number, weight in enumerate(weights)]
    assigned = pick_by_hash(hosts, caller)
    assert assigned is not None
    removed = data.draw(st.sampled_from(hosts))
    remaining = [host for host in data.draw(st.permutations(hosts)) if host is not removed]
    after = pick_by_hash(remaining, caller)
    assert after in remaining
    assert after is assigned or removed is assigned


def test_new_host_takes_only_its_share() -> None:
    """The only callers that move are those assigned to the new host."""
    before = [pick_by_hash(HOSTS, caller) for caller in CALLERS]
    new = entry("new")
    after = [pick_by_hash([*HOSTS, new], caller) for caller in CALLERS]
    moved = [now for old_host, now in zip(before, after, strict=True) if old_host is not now]
    assert set(moved) == {new}
    assert len(moved) / len(CALLERS) == pytest.approx(1 / 6, rel=0.2)


def test_callers_are_shared_out_by_weight() -> None:
    """A host with twice the weight gets twice as many callers."""
    hosts = [entry("a", 100), entry("b", 200), entry("c", 700)]
    found = Counter(pick_by_hash(hosts, caller).host_id for caller in CALLERS)  # type: ignore[union-attr]
    for host in hosts:
        assert found[host.host_id] / len(CALLERS) == pytest.approx(host.weight / 1000, rel=0.15)


def test_no_hosts_means_no_selection() -> None:
    """No hosts means no selection."""
    assert pick_by_hash([], b"caller") is None
    assert StickySessions().host(route("address", ()), request(), "192.0.2.1") is None


# ---- mapping callers to hosts ----

AFFINITY_COOKIES = [f"Cookie: smartgw_host={token}" for token in TOKENS]
BOTH = f"Cookie: a=1; sid=x; smartgw_host={TOKENS[2]}; b=2"
OTHER = host_token("another", HOSTS[2].host_id, HOSTS[2].key).decode()


@pytest.mark.parametrize(
    ("sticky", "lines", "host"),
    [
        pytest.param("cookie", [AFFINITY_COOKIES[2]], 2, id="it is named"),
        pytest.param("cookie", [], None, id="a new caller"),
        pytest.param("cookie", ["Cookie: smartgw_host=AAAAAAAAAAAAAAAA"], None, id="unknown"),
        pytest.param("cookie", [f"Cookie: smartgw_host={OTHER}"], None, id="another app's"),
        pytest.param("cookie", ["Cookie: smartgw_host=shop-2"], None, id="a host's id"),
        pytest.param(
            "cookie", [f"Cookie: smartgw_host={OTHER}", AFFINITY_COOKIES[1]], 1, id="the first good"
        ),
        pytest.param({"cookie": "sid"}, [BOTH], 2, id="with a session of the app"),
        pytest.param({"cookie": "sid"}, [AFFINITY_COOKIES[2]], None, id="without one"),
        pytest.param(
            {"cookie": "sid"}, [f"{AFFINITY_COOKIES[2]}; sid="], None, id="with an empty one"
        ),
        pytest.param({"cookie": "SID"}, [BOTH], None, id="cookies have a case"),
        pytest.param({"header": "X-Tenant"}, [], None, id="no header"),
        pytest.param({"header": "X-Tenant"}, ["X-Tenant:"], None, id="an empty header"),
    ],
)
def test_the_host_of_a_caller(sticky: object, lines: list[str], host: int | None) -> None:
    """The affinity cookie selects the host, provided that any tracked app cookie
    is present.
    """
    found = StickySessions().host(route(sticky), request(*lines), "192.0.2.1")
    assert found is (None if host is None else HOSTS[host])


def test_header_or_address_maps_to_one_host() -> None:
    """The mapping is the same at every gateway, whatever else is sent."""
    by_header, by_address = route({"header": "x-tenant"}), route("address")
    found = set()
    for number in range(50):
        line = f"X-TENANT: t{number}"
        header_host = StickySessions().host(by_header, request(line, "Cookie: a=1"), "192.0.2.1")
        assert header_host is StickySessions().host(
            by_header, request(line, target="/b"), "2001:db8::1"
        )
        client = f"192.0.2.{number}"
        address_host = StickySessions().host(by_address, request(), client)
        assert address_host is StickySessions().host(by_address, request(line), f"::ffff:{client}")
        found |= {header_host, address_host}
    assert found == set(HOSTS)


def test_a_drained_host_keeps_its_callers_and_gets_no_new_ones() -> None:
    """Only callers with a cookie stay, because an address cannot identify
    old callers.
    """
    draining = entry("shop-2", drained=True)
    remaining = tuple(host for host in HOSTS if host.host_id != "shop-2")
    assert (
        StickySessions().host(
            route("cookie", remaining, draining), request(AFFINITY_COOKIES[2]), ""
        )
        is draining
    )
    by_address = route("address", remaining, draining)
    for number in range(100):
        assert StickySessions().host(by_address, request(), f"192.0.2.{number}") in remaining


def test_cached_assignments_follow_host_changes() -> None:
    """A removed host immediately loses its callers."""
    callers = StickySessions()
    for sticky, line in (("cookie", AFFINITY_COOKIES[1]), ("address", "X: y")):
        original = route(sticky)
        assigned = callers.host(original, request(line), "192.0.2.1")
        assert assigned is not None
        rest = tuple(host for host in HOSTS if host is not assigned)
        assert callers.host(route(sticky, rest), request(line), "192.0.2.1") is not assigned


def test_the_cache_keeps_nothing_of_a_replaced_app() -> None:
    """Otherwise, every version of an app's rules with a new upstream would stay in memory."""
    callers = StickySessions()
    config = AppConfig(sticky=read_sticky("address"))
    host = entry("only")
    references = sys.getrefcount(config), sys.getrefcount(host)
    vhost = VirtualHost("shop", (host,), (), config)
    assert callers.host(vhost, request(), "192.0.2.1") is host
    del vhost
    remaining = sys.getrefcount(config), sys.getrefcount(host)
    assert remaining == references


# ---- what the app sees ----


@pytest.mark.parametrize(
    ("sent", "forwarded"),
    [
        ("Cookie: a=1; smartgw_host=x; b=2", "Cookie: a=1; b=2"),
        ("Cookie: smartgw_host=x; a=1", "Cookie: a=1"),
        ("Cookie: a=1; smartgw_host=x", "Cookie: a=1"),
        ('cookie: a=1;smartgw_host=x;  b = "2" ;c', 'cookie: a=1;  b = "2" ;c'),
        ("Cookie: smartgw_host=x", None),
        ("Cookie: smartgw_host=x; smartgw_host=y", None),
        (
            "Cookie: my_smartgw_host=x; smartgw_hosts=y",
            "Cookie: my_smartgw_host=x; smartgw_hosts=y",
        ),
        ("Cookie: a=smartgw_host=x; ;", "Cookie: a=smartgw_host=x; ;"),
        ("X-Cookie: smartgw_host=x", "X-Cookie: smartgw_host=x"),
    ],
)
def test_app_cookies_are_forwarded_unchanged(sent: str, forwarded: str | None) -> None:
    """The affinity cookie is removed, and everything else is unchanged."""
    original = request("X-Before: 1", sent, "X-After: 2")
    found = strip_gateway_cookies(original)
    expected = ["X-Before: 1", *([] if forwarded is None else [forwarded]), "X-After: 2"]
    assert found.lines[1:] == [line.encode() for line in expected]
    assert original.lines[2] == sent.encode()  # another cluster may still have to read it


_PAIR = st.from_regex(r"[a-z]{1,4}=[!#-+\--:<-\[\]-~]{0,6}", fullmatch=True)


@given(st.lists(_PAIR, max_size=5), st.integers(0, 5))
def test_affinity_cookie_leaves_no_trace(pairs: list[str], index: int) -> None:
    """The app gets the same header as without the affinity cookie."""
    with_cookie = [*pairs[:index], "smartgw_host=AbC-_123", *pairs[index:]]
    found = strip_gateway_cookies(request(f"Cookie: {'; '.join(with_cookie)}"))
    assert found.lines[1:] == ([f"Cookie: {'; '.join(pairs)}".encode()] if pairs else [])
    sent = [pair.encode().partition(b"=") for pair in pairs]
    for expected in {name for name, _, _ in sent}:
        assert list(cookies(found, expected)) == [v for name, _, v in sent if name == expected]


# ---- what the caller gets ----


def response_headers(
    sticky: object, *sent: str, status: int = 200, got: str = "", scheme: str = "http"
) -> list[str]:
    """Return the header lines added to a response from the third host."""
    responder = HOSTS[2].host_id, HOSTS[2].key
    lines = [line.encode() for line in sent]
    client_request = request(got) if got else request()
    found = StickySessions().response_headers(
        route(sticky), client_request, responder, status, lines, scheme.encode()
    )
    return [line.decode().replace(TOKENS[2], "THIRD") for line in found]


NEW = "Set-Cookie: smartgw_host=THIRD; Path=/; HttpOnly; SameSite=Lax"


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        pytest.param(response_headers("cookie"), [NEW], id="a new caller"),
        pytest.param(response_headers("cookie", scheme="https"), [f"{NEW}; Secure"], id="over TLS"),
        pytest.param(response_headers("cookie", got=AFFINITY_COOKIES[2]), [], id="it knows"),
        pytest.param(
            response_headers("cookie", got=AFFINITY_COOKIES[1]), [NEW], id="another host answered"
        ),
        pytest.param(
            response_headers("cookie", status=503), [], id="nobody is kept where it fails"
        ),
        pytest.param(
            response_headers("cookie", "Cache-Control: public, max-age=9"), [], id="for all"
        ),
        pytest.param(response_headers("cookie", "Cache-Control: private"), [NEW], id="for one"),
        pytest.param(response_headers({"header": "x"}), [], id="a header needs no cookie"),
        pytest.param(response_headers("address"), [], id="an address needs no cookie"),
        pytest.param(response_headers({"cookie": "sid"}), [], id="no session"),
        pytest.param(
            response_headers({"cookie": "sid"}, "Set-Cookie: id=1"), [], id="another cookie"
        ),
        pytest.param(
            response_headers({"cookie": "sid"}, got="Cookie: sid=1"), [NEW], id="its host is gone"
        ),
        pytest.param(
            response_headers(
                {"cookie": "sid"}, "set-cookie: sid=1;Path=/a; Max-Age=9; SameSite=None"
            ),
            ["Set-Cookie: smartgw_host=THIRD;Path=/a; Max-Age=9; SameSite=None; HttpOnly"],
            id="it lives as long as the session",
        ),
        pytest.param(
            response_headers({"cookie": "sid"}, "Set-Cookie: sid=; Max-Age=0; HttpOnly", got=BOTH),
            ["Set-Cookie: smartgw_host=THIRD; Max-Age=0; HttpOnly"],
            id="it ends with the session",
        ),
        pytest.param(
            response_headers({"cookie": "sid"}, "Set-Cookie: sid=2", got=BOTH),
            ["Set-Cookie: smartgw_host=THIRD; HttpOnly"],
            id="a new session at the same host",
        ),
    ],
)
def test_cookie_set_on_the_response(found: list[str], expected: list[str]) -> None:
    """The cookie is set on its own, or whenever the app sets its tracked cookie."""
    assert found == expected


def test_cookie_reveals_no_internal_names() -> None:
    """The value hides the app and host, and differs between apps."""
    names = {host_token(app, "shop-1", HOSTS[1].key) for app in ("shop", "another")}
    assert len(names) == 2
    assert all(len(name) == 16 and b"shop" not in name for name in names)
    assert host_token("shop", "shop-1", HOSTS[2].key) not in names


# ---- the record field ----


@pytest.mark.parametrize(
    "value", [None, "cookie", "address", {"cookie": "JSESSIONID"}, {"header": "x-tenant"}]
)
def test_each_format_round_trips(value: object) -> None:
    """Every format of `sticky` is written as it was read."""
    assert write_sticky(read_sticky(value)) == value


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("header", 'must be "cookie"'),
        ("", 'must be "cookie"'),
        (True, 'must be "cookie"'),
        ({}, 'must be "cookie"'),
        ({"address": "x"}, 'must be "cookie"'),
        ({"cookie": "a", "header": "b"}, 'must be "cookie"'),
        ({"cookie": ""}, "must be a valid HTTP token"),
        ({"cookie": "a b"}, "must be a valid HTTP token"),
        ({"cookie": "ü"}, "must be a valid HTTP token"),
        ({"header": "x" * 101}, "must be a valid HTTP token"),
        ({"header": 7}, "must be a valid HTTP token"),
        ({"cookie": "smartgw_host"}, "the gateway's own"),
    ],
)
def test_invalid_setting_is_rejected(value: object, message: str) -> None:
    """The error lists the valid formats."""
    with pytest.raises(ValueError, match=message):
        read_sticky(value)
