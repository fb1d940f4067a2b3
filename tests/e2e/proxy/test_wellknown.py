"""Clients cannot make a host sign a challenge: the gateway never forwards reserved paths, and hosts
never sign relayed challenges.
"""

import time

import pytest

from smartgw_hosts.protocol import challenge
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.gateways.gateway import Gateway, Host, MakeHost

SPELLINGS = (
    "/.well-known/smartgw/challenge",
    "/.well-known/smartgw/challenge?x=1",
    "/.well-known/smartgw/challenge?",
    "/.well-known/smartgw/challenge/",
    "/.well-known/smartgw/challenge/x",
    "/.well-known/smartgw/",
    "/.well-known/smartgw/other",
    "/.well-known/smartgw/challenge;a=b",
    "/%2Ewell-known/smartgw/challenge",
    "/%2ewell-known/smartgw/challenge",
    "/.well%2Dknown/smartgw/challenge",
    "/.well-known/%73martgw/challenge",
    "/.well-known/smartgw/%63hallenge",
    "/.well-known%2Fsmartgw%2Fchallenge",
    "/.well-known%2fsmartgw/challenge",
    "/.well-known/smartgw%2Fchallenge",
    "/%2F.well-known/smartgw/challenge",
    "/%2e%77%65%6c%6c%2d%6b%6e%6f%77%6e/%73%6d%61%72%74%67%77/%63%68%61%6c%6c%65%6e%67%65",
    "/./.well-known/smartgw/challenge",
    "/.well-known/./smartgw/challenge",
    "/.well-known/smartgw/./challenge",
    "/x/../.well-known/smartgw/challenge",
    "/../.well-known/smartgw/challenge",
    "/../../../.well-known/smartgw/challenge",
    "/.well-known/x/../smartgw/challenge",
    "/.well-known/smartgw/x/../challenge",
    "/.well-known/smartgw/challenge/.",
    "/.well-known/smartgw/challenge/x/..",
    "/%2e/.well-known/smartgw/challenge",
    "/x/%2e%2e/.well-known/smartgw/challenge",
    "/x/%2E./.well-known/smartgw/challenge",
    "/x/.%2e/.well-known/smartgw/challenge",
    "/x%2F..%2F.well-known/smartgw/challenge",
    "/a/b/../../.well-known/smartgw/challenge",
    "/a/./b/../.././.well-known/smartgw/challenge",
    "//.well-known/smartgw/challenge",
    "/.well-known//smartgw/challenge",
    "/.well-known/smartgw//challenge",
    "///.well-known///smartgw///challenge",
    "/x/y//../../../.well-known/smartgw/challenge",
    "http://{hostname}/.well-known/smartgw/challenge",
    "http://{hostname}/x/../.well-known/smartgw/challenge",
    "/.well-known/smartgw-challenge/token",
    "/.well-known/%73martgw-challenge/token",
    "/x/../.well-known/smartgw-challenge/token",
)


def challenge_for(host: Host) -> bytes:
    """Build a challenge body that `host` would sign if it received it directly."""
    valid_challenge = challenge.Challenge(
        nonce=bytes(range(32)),
        gateway_id="unlisted",
        cluster_id=host.cluster.cluster_id,
        host_id=host.host_id,
        address=host.address,
        key=host.identity.public_key,
        issued_ms=int(time.time() * 1000),
    )
    return challenge.request(valid_challenge).partition(b"\r\n\r\n")[2]


@pytest.fixture
def permissive_host(make_host: MakeHost) -> Host:
    """A host that handles challenges on any path."""

    def script(connection: Connection, request: Request) -> None:
        connection.read_body(request)
        status, body, _ = host.responder.answer(
            request.method.encode(),
challenge.PATH, request.headers, request.body, time.monotonic(),
            int(time.time() * 1000),
        )  # fmt: skip
        connection.reply(body, f"{status} Answer")

    host = make_host(per_request(script))
    return host


def test_no_spelling_of_reserved_path_reaches_a_host(
    gateway: Gateway, permissive_host: Host
) -> None:
    """A challenge to an app's hostname gets a 404 and is not forwarded, however the path is
    spelled.
    """
    assert len(SPELLINGS) >= 40
    body = challenge_for(permissive_host)
    failures = []
    before = len(permissive_host.upstream.challenges)
    for spelling in SPELLINGS:
        for method in ("POST", "GET"):
            raw_target = spelling.format(hostname=permissive_host.hostname)
            answer = gateway.request(permissive_host.hostname, raw_target, method, body=body)
            if answer.status != 404 or not answer.header("proxy-status"):
                failures.append(f"{method} {spelling}: {answer.status}")
    assert failures == []
    assert [r.raw_target for r in permissive_host.upstream.requests] == []
    assert len(permissive_host.upstream.challenges) == before


@pytest.mark.parametrize(
    "raw_target",
    ["/.well-known/smartgwx/challenge", "/x/.well-known/smartgw/challenge",
     "/.well-known/acme-challenge/token", "/?/.well-known/smartgw/challenge", "/.well-known/"],
)  # fmt: skip
def test_similar_paths_are_forwarded_to_the_app(
    gateway: Gateway, make_host: MakeHost, raw_target: str
) -> None:
    """All other paths on an app's hostname are forwarded to the app."""
    host = make_host()
    assert gateway.request(host.hostname, raw_target).status == 200
    assert [r.raw_target.decode() for r in host.upstream.requests] == [raw_target]


@pytest.mark.parametrize("raw_target", ["/healthz", "/readyz", "/metrics", "/api/v3/hosts"])
def test_gateway_paths_on_app_hostname_are_forwarded(
    gateway: Gateway, make_host: MakeHost, raw_target: str
) -> None:
    """The hostname is matched before any of the gateway's own routes."""
    host = make_host()
    assert gateway.request(host.hostname, raw_target).status == 200
    assert len(host.upstream.requests) == 1


def test_host_does_not_sign_relayed_challenge(gateway: Gateway, permissive_host: Host) -> None:
    """A challenge that a gateway relayed, here to a path that the app rewrites, is
    not signed.
    """
    body = challenge_for(permissive_host)
    direct = permissive_host.responder.answer(
        b"POST", challenge.PATH, [], body, time.monotonic(), int(time.time() * 1000)
    )
    assert direct[0] == 200
    for fields in ((), ("Connection: Via, Forwarded",), ("Via: 1.0 x", "Connection: via")):
        answer = gateway.request(permissive_host.hostname, "/rewritten", "POST", *fields, body=body)
        assert answer.status == 403, answer.body
    assert len(permissive_host.upstream.requests) == 3
