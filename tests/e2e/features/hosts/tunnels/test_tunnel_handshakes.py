"""Runs the tunnel handshake cases against a live gateway.

tests/support/cases/tunnels.py evaluates the complete set of cases.
"""

import base64
import contextlib
import json
import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from smartgw_hosts.protocol.identity import Identity, encode64
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.paths import DATA_DIR

CASES = DATA_DIR / "tunnels"
GREETING_REQUEST = b"GET /.well-known/smartgw/tunnel HTTP/1.1\r\nHost: gw.example\r\n\r\n"
SKIPPED_TOKEN_CASES = {"good-token-edge", "token-late"}
"""Cases that are skipped because they need an enrollment token."""


def enroll(gateway: Gateway, facts: dict[str, Any]) -> None:
    for enrolled in facts["enrolments"]:
        body = {"key": enrolled["key"], "apps": enrolled["apps"]}
        if enrolled["expires"] is not None:
            expires_at = time.time() + 100 * (enrolled["expires"] - facts["now"])
            body["expires"] = datetime.fromtimestamp(expires_at, UTC).isoformat()
        path = f"/api/v3/enrollments/{enrolled['cluster']}/{enrolled['host']}"
        assert gateway.internal(path, "PUT", body)[0] == 201


@pytest.fixture(scope="module")
def gateway() -> Iterator[Gateway]:
    """A gateway with the same enrollments that the cases assume."""
    facts = json.loads((CASES / "gateway.json").read_text())
    cluster = Cluster(facts["cluster"])
    try:
        limits = {"server_names": facts["names"], "max_handshake_failures": 0, "max_handshakes": 0}
        gateway = cluster.gateway({"tunnels": limits})
        enroll(gateway, facts)
        yield gateway
    finally:
        cluster.stop()


def test_unauthenticated_clients_cannot_lock_out_a_host(gateway: Gateway) -> None:
    """Clients that request a greeting and then go idle do not displace a host."""
    recorded_nonce = json.loads((CASES / "gateway.json").read_text())["nonce"]
    cases = map(json.loads, (CASES / "openings.jsonl").read_text().splitlines())
    good = next(case for case in cases if case["answer"]["status"] == 101)
    assert run_handshake(gateway, good, recorded_nonce, idle_clients=257) == good["answer"]


def sign_with_nonce(request: bytes, seed: str, nonce: str, recorded_nonce: str) -> bytes:
    """Insert the connection's nonce into a handshake request and sign it again."""
    request = request.replace(recorded_nonce.encode(), nonce.encode())
    signature_match = re.search(rb"smartgw1 ([\w-]{86})\n(\{.*)", request, re.DOTALL)
    if signature_match is None:
        return request
    length = re.search(rb"content-length: *(\d+)", request, re.IGNORECASE)
    end = len(request) if length is None else signature_match.start() + int(length[1])
    body = request[signature_match.start(2) : end]
    name_pairs = re.findall(rb'"(host|cluster)":"([^"]*)"', body)
    names = {name: value for name, value in reversed(name_pairs)}
    subject = b"smartgw.%b.host.%b.tunnel" % (names.get(b"cluster", b""), names.get(b"host", b""))
    signature = Identity.from_seed(bytes.fromhex(seed)).sign(
        b"smartgw/tunnel/v1", subject + b"\n" + body
    )
    return request.replace(signature_match[1], encode64(signature).encode())


def run_handshake(
    gateway: Gateway, case: dict[str, Any], recorded_nonce: str, idle_clients: int = 0
) -> dict[str, Any]:
    """Return the gateway's response to a handshake, in the format of the cases.

    Between the host's two requests, `idle_clients` other clients request a greeting.
    """
    with gateway.downstream() as client, contextlib.ExitStack() as stack:
        client.send(GREETING_REQUEST)
        nonce = json.loads(client.read_response().body)["nonce"]
        for _ in range(idle_clients):
            idle_client = stack.enter_context(gateway.downstream())
            idle_client.send(GREETING_REQUEST)
            assert idle_client.read_response().status == 200
        request = base64.b64decode(case["request"])
        client.send(sign_with_nonce(request, case["seed"], nonce, recorded_nonce))
        response = client.head()
        if response.status != 101:
            error = json.loads(client.read_to_end())["error"]
            wait = {"retry_after": error["retry_after"]} if response.status == 429 else {}
            return {"status": response.status, "reason": error["reason"], **wait}
        (apps,) = [host["apps"] for host in gateway.hosts().values() if host["tunnels"]]
    wait_until(lambda: not any(host["tunnels"] for host in gateway.hosts().values()))
    return {"status": 101, "apps": apps}


def test_gateway_matches_the_expected_handshake_results(gateway: Gateway) -> None:
    """Results, including error precedence, match over a real connection."""
    recorded_nonce = json.loads((CASES / "gateway.json").read_text())["nonce"]
    mismatches = {}
    for line in (CASES / "openings.jsonl").read_text().splitlines():
        case = json.loads(line)
        if case["seed"] and not case["with"] and case["id"] not in SKIPPED_TOKEN_CASES:
            response = run_handshake(gateway, case, recorded_nonce)
            if response != case["answer"]:
                mismatches[case["id"]] = response, case["answer"]
    assert mismatches == {}


def test_a_blocked_host_is_told_to_retry_soon_and_is_admitted_once_it_is_enrolled() -> None:
    facts = json.loads((CASES / "gateway.json").read_text())
    cases = map(json.loads, (CASES / "openings.jsonl").read_text().splitlines())
    good = next(case for case in cases if case["answer"]["status"] == 101)
    cluster = Cluster(facts["cluster"])
    try:
        limits = {"server_names": facts["names"], "max_handshake_failures": 1}
        gateway = cluster.gateway({"tunnels": limits})
        assert run_handshake(gateway, good, facts["nonce"])["status"] == 403
        assert run_handshake(gateway, good, facts["nonce"]) == {
            "status": 429,
            "reason": "too_many",
            "retry_after": 2,
        }
        enroll(gateway, facts)
        wait_until(lambda: run_handshake(gateway, good, facts["nonce"]) == good["answer"])
    finally:
        cluster.stop()
