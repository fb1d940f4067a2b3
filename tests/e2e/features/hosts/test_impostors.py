"""Hosts that fail identity verification receive only challenges, and the status explains why."""

import dataclasses
import json
import os
import time
from collections.abc import Sequence
from typing import Any

import pytest

from smartgw_hosts.protocol.challenge import (
    CONTEXT,
    Answer,
    Challenge,
    ChallengeResponder,
    signed_bytes,
)
from smartgw_hosts.protocol.identity import PublicKey, decode64, encode64
from smartgw_hosts.protocol.messages import MessageKind
from tests.support.apps.upstreams import Connection, respond_raw
from tests.support.gateways.gateway import Gateway, Host, MakeHost, identity_of, wait_until

Fields = Sequence[tuple[bytes, bytes]]


class Forger(ChallengeResponder):
    """Answers challenges with a 200 and the signature that `forge` returns."""

    def __init__(self, host: Host) -> None:
        super().__init__(
            host.identity, host.host_id, host.cluster.cluster_id, lambda: {host.address}
        )
        self.host = host
        self.last = bytes(64)

    def forge(self, pending_challenge: Challenge) -> bytes:
        """Return the 64 signature bytes to send. The default is not a valid signature."""
        return bytes(64)

    def answer(
        self, method: bytes, raw_target: bytes, headers: Any, body: bytes, now: float, now_ms: int
    ) -> Answer:
        pending_challenge = json.loads(body)
        challenge = Challenge(
            nonce=decode64(pending_challenge["nonce"]),
            gateway_id=pending_challenge["gateway"],
            cluster_id=pending_challenge["cluster"],
            host_id=pending_challenge["host"],
            address=pending_challenge["address"],
            key=PublicKey.parse(pending_challenge["key"]),
            issued_ms=pending_challenge["issued"],
        )
        signature = encode64(self.forge(challenge))
        return Answer(200, json.dumps({"host": self.host.host_id, "signature": signature}).encode())


class RandomSignature(Forger):
    """Sends random bytes instead of a signature."""

    def forge(self, pending_challenge: Challenge) -> bytes:
        return os.urandom(64)


class OtherKey(Forger):
    """Signs with a key that is not the enrolled one."""

    def forge(self, pending_challenge: Challenge) -> bytes:
        return identity_of("nobody").sign(CONTEXT, signed_bytes(pending_challenge))


class WrongPayload(Forger):
    """Signs only the nonce."""

    def forge(self, pending_challenge: Challenge) -> bytes:
        return self.host.identity.sign(CONTEXT, pending_challenge.nonce)


class WrongContext(Forger):
    """Signs the correct bytes, but with the signing context for NATS messages."""

    def forge(self, pending_challenge: Challenge) -> bytes:
        return self.host.identity.sign(b"smartgw/bus/announce/v1", signed_bytes(pending_challenge))


class Replayer(Forger):
    """Replays the valid signature of the previous challenge."""

    def forge(self, pending_challenge: Challenge) -> bytes:
        before, self.last = (
            self.last,
            self.host.identity.sign(CONTEXT, signed_bytes(pending_challenge)),
        )
        return before


class OtherAddress(Forger):
    """Signs for a different address than the one being verified."""

    def forge(self, pending_challenge: Challenge) -> bytes:
        wrong_address_challenge = dataclasses.replace(
            pending_challenge, address="http://127.0.0.1:1"
        )
        return self.host.identity.sign(CONTEXT, signed_bytes(wrong_address_challenge))


def assert_gets_no_traffic(gateway: Gateway, host: Host, reason: str) -> None:
    """Assert that the host is challenged but gets no traffic, and that its status
    shows `reason`.
    """
    wait_until(
        lambda: gateway.state(host.host_id) == "unhealthy",
        description=lambda: gateway.hosts().get(host.host_id),
    )
    # The first announcement registers the app, which takes a write.
    wait_until(lambda: gateway.request(host.hostname, "/secret").status != 404)
    for _ in range(3):
        assert gateway.request(host.hostname, "/secret", "POST", body=b"secret").status == 503
    host.publish()
    time.sleep(0.1)
    assert gateway.request(host.hostname, "/secret").status == 503
    assert host.upstream.requests == []
    assert host.upstream.challenges != []
    wait_until(lambda: reason in gateway.reason(host.host_id))


@pytest.mark.parametrize(
    "forger", [RandomSignature, OtherKey, WrongPayload, WrongContext, Replayer, OtherAddress]
)
def test_host_with_bad_signature_gets_no_traffic(
    gateway: Gateway, make_host: MakeHost, forger: type[Forger]
) -> None:
    """A host with a missing, wrong or replayed signature receives only challenges."""
    host = make_host(wait=False, responder=forger)
    assert_gets_no_traffic(gateway, host, "bad_signature")


def test_host_without_challenge_responder_gets_no_traffic(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """A server that answers the challenge with 404 gets no traffic and shows as bad_status."""
    host = make_host(
        respond_raw(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"),
        wait=False,
        responds=False,
    )
    wait_until(lambda: gateway.state(host.host_id) == "unhealthy")
    gateway.wait_for_routing_table()
    assert gateway.request(host.hostname, "/secret").status == 503
    wait_until(lambda: "bad_status" in gateway.reason(host.host_id))
    assert {r.raw_target for r in host.upstream.requests} == {b"/.well-known/smartgw/challenge"}


def test_relayed_challenge_is_rejected(gateway: Gateway, make_host: MakeHost) -> None:
    """The signature covers the address, so a host cannot relay challenges to another host with
    the same key.
    """
    honest = make_host()
    relaying = make_host(wait=False, responder=lambda host: honest.responder)
    assert_gets_no_traffic(gateway, relaying, "refused")


def test_unauthorized_app_is_rejected(gateway: Gateway, make_host: MakeHost) -> None:
    """An announced app that the host is not authorized to serve is rejected with a reason."""
    honest = make_host()
    honest.cluster.enroll("narrow", ["narrow-*"])
    host = make_host(app=("narrow-1", honest.app, "unclaimed"), host_id="narrow")
    assert gateway.request(host.hostname).status == 200
    for _ in range(20):
        assert gateway.request(honest.hostname, "/mine").status == 200
    assert gateway.request("unclaimed.smart-app.test", "/theirs").status == 404
    assert {r.raw_target for r in host.upstream.requests} == {b"/"}
    host_status = gateway.host_record("narrow")
    assert host_status["apps"] == ["narrow-1"]
    assert honest.app in json.dumps(host_status["refused_apps"])
    assert "unclaimed" in json.dumps(host_status["refused_apps"])


def test_unenrolled_host_is_never_dialed(gateway: Gateway, make_host: MakeHost) -> None:
    """A host whose key is not enrolled stays provisional and is never dialed or routed to."""
    host = make_host(wait=False, host_id="unenrolled")
    wait_until(lambda: gateway.state("unenrolled") == "provisional")
    assert gateway.request(host.hostname).status == 404
    time.sleep(0.5)
    assert host.upstream.accepted == 0
    wait_until(lambda: "not_enrolled" in gateway.reason("unenrolled"))


def test_messages_signed_with_wrong_key_are_ignored(gateway: Gateway, make_host: MakeHost) -> None:
    """Messages for an enrolled host, including leave, are ignored if signed by another
    key.
    """
    honest = make_host()
    forger = make_host(
        wait=False, host_id=honest.host_id, identity=identity_of("forger"), app=honest.app
    )
    for kind in ("announce", "heartbeat", "leave"):
        forger.publish(MessageKind(kind))
    time.sleep(0.3)
    assert gateway.state(honest.host_id) == "healthy"
    assert [gateway.request(honest.hostname).status for _ in range(5)] == [200] * 5
    assert forger.upstream.accepted == 0


def test_expired_enrollment(gateway: Gateway, make_host: MakeHost) -> None:
    """A host with an expired enrollment gets no traffic."""
    cluster = make_host().cluster
    cluster.enroll("expired", ["*"], expires=time.time() - 3600)
    host = make_host(wait=False, host_id="expired")
    wait_until(lambda: gateway.state("expired"))
    time.sleep(0.3)
    assert gateway.request(host.hostname).status in (404, 503)
    assert host.upstream.accepted == 0
    wait_until(lambda: "expired" in gateway.reason("expired"))


def test_removed_enrollment_ends_routing_and_connections(
    gateway: Gateway, make_host: MakeHost
) -> None:
    """Removing an enrollment stops routing to the host and closes its connections."""
    cluster = make_host().cluster
    cluster.enroll("removed")
    ends: list[bool] = []

    def script(connection: Connection) -> None:
        while connection.head().raw_target != b"/stream":
            connection.reply()
        connection.send(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nabc")
        ends.append(connection.wait_closed())

    host = make_host(script, host_id="removed")
    assert gateway.request(host.hostname).status == 200
    with gateway.downstream() as client:
        client.send(f"GET /stream HTTP/1.1\r\nHost: {host.hostname}\r\n\r\n".encode())
        assert client.read_until(b"abc") is not None
        cluster.unenroll("removed")
        assert client.closed()
    assert gateway.request(host.hostname).status in (404, 503)
    wait_until(lambda: ends == [True])


def test_host_without_keepalive_is_unhealthy(gateway: Gateway, make_host: MakeHost) -> None:
    """A host that closes after each response is unhealthy, with reason no_keepalive and a
    suggested fix.
    """

    def script(connection: Connection) -> None:
        connection.answer_challenge()

    host = make_host(script, wait=False)
    for _ in range(5):
        gateway.request(host.hostname)
    wait_until(lambda: "no_keepalive" in gateway.reason(host.host_id))
    gateway.wait_for_routing_table()
    assert host.upstream.requests == []
    assert gateway.request(host.hostname).status == 503


def test_port_takeover_receives_no_requests(gateway: Gateway, make_host: MakeHost) -> None:
    """In 100 of 100 cases, a program that takes over a dead host's port gets no request."""
    hosts = [make_host(wait=False) for _ in range(100)]
    hosts[0].cluster.wait_healthy(*hosts)
    for host in hosts:
        assert gateway.request(host.hostname).status == 200
        host.cluster.heartbeating.discard(host)
        host.upstream.requests.clear()
    count = 0
    for host in hosts:
        host.upstream.kill()
        host.upstream.responder = None
        host.upstream.script = respond_raw(
            b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nstolen"[:-1]
        )
        host.upstream.listen()
        for method in ("GET", "POST"):
            answer = gateway.request(host.hostname, "/secret", method)
            assert answer.status in (502, 503)
        paths = {r.raw_target for r in host.upstream.requests}
        count += paths <= {b"/.well-known/smartgw/challenge"}
    assert count == 100
