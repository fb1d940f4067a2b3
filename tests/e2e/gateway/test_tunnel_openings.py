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
from tests.support.cases.former_names import translate_handshake
from tests.support.gateway import Cluster, Gateway, toml, wait_until
from tests.support.paths import DATA_DIR

CASES = DATA_DIR / "tunnels"
GREET = b"GET /.well-known/smartgw/tunnel HTTP/1.1\r\nHost: gw.example\r\n\r\n"
WITHOUT_TOKENS = {"good-token-edge", "token-late"}
"""Cases that are skipped because they need shared state."""


@pytest.fixture(scope="module")
def gateway() -> Iterator[Gateway]:
    """A gateway with the same enrollments that the cases assume."""
    facts = json.loads((CASES / "gateway.json").read_text())
    cluster = Cluster(facts["cluster"], enrolled=0)
    try:
        for one in facts["enrolments"]:
            entry = {name: one[name] for name in ("key", "cluster", "apps")} | {"id": one["host"]}
            lines = [f"{name} = {toml(value)}" for name, value in entry.items()]
            if one["expires"] is not None:
                ends = time.time() + 100 * (one["expires"] - facts["now"])
                lines.append(f"expires = {datetime.fromtimestamp(ends, UTC).isoformat()}")
            cluster.entries.append("\n".join(["[[host]]", *lines, ""]))
        cluster.write_enrollment()
        limits = {"server_names": facts["names"], "max_handshake_failures": 0, "max_handshakes": 0}
        yield cluster.gateway({"tunnels": limits})
    finally:
        cluster.stop()


def test_strangers_keep_no_host_out(gateway: Gateway) -> None:
    """13.12: clients that request a greeting and then go idle do not displace a host."""
    before = json.loads((CASES / "gateway.json").read_text())["nonce"]
    cases = map(json.loads, (CASES / "openings.jsonl").read_text().splitlines())
    good = next(case for case in cases if case["answer"]["status"] == 101)
    assert answer(gateway, good, before, strangers=257) == good["answer"]


def resigned(request: bytes, seed: str, nonce: str, before: str) -> bytes:
    """Insert the connection's nonce into a handshake request and sign it again."""
    request = request.replace(before.encode(), nonce.encode())
    found = re.search(rb"smartgw1 ([\w-]{86})\n(\{.*)", request, re.DOTALL)
    if found is None:
        return request
    length = re.search(rb"content-length: *(\d+)", request, re.IGNORECASE)
    end = len(request) if length is None else found.start() + int(length[1])
    body = request[found.start(2) : end]
    named = re.findall(rb'"(host|cluster)":"([^"]*)"', body)
    names = {name: value for name, value in reversed(named)}
    subject = b"smartgw.%b.host.%b.tunnel" % (names.get(b"cluster", b""), names.get(b"host", b""))
    signature = Identity.from_seed(bytes.fromhex(seed)).sign(
        b"smartgw/tunnel/v1", subject + b"\n" + body
    )
    return request.replace(found[1], encode64(signature).encode())


def answer(
    gateway: Gateway, case: dict[str, Any], before: str, strangers: int = 0
) -> dict[str, Any]:
    """Return the gateway's response to a handshake, in the format of the cases.

    Between the host's two requests, `idle_clients` other clients request a greeting.
    """
    with gateway.downstream() as client, contextlib.ExitStack() as others:
        client.send(GREET)
        nonce = json.loads(client.read_response().body)["nonce"]
        for _ in range(strangers):
            stranger = others.enter_context(gateway.downstream())
            stranger.send(GREET)
            assert stranger.read_response().status == 200
        request = base64.b64decode(case["request"])
        client.send(resigned(request, case["seed"], nonce, before))
        got = client.head()
        if got.status != 101:
            reason = json.loads(client.read_to_end())["error"]["reason"]
            return {"status": got.status, "reason": reason}
        (apps,) = [host["apps"] for host in gateway.hosts().values() if host["tunnels"]]
    wait_until(lambda: not any(host["tunnels"] for host in gateway.hosts().values()))
    return {"status": 101, "apps": apps}


def test_a_gateway_answers_as_the_judge_does(gateway: Gateway) -> None:
    """13.2, 13.3: results, including error precedence, match over a real connection."""
    before = json.loads((CASES / "gateway.json").read_text())["nonce"]
    wrong = {}
    for line in (CASES / "openings.jsonl").read_text().splitlines():
        case = translate_handshake(json.loads(line))
        if case["seed"] and not case["with"] and case["id"] not in WITHOUT_TOKENS:
            got = answer(gateway, case, before)
            if got != case["answer"]:
                wrong[case["id"]] = got, case["answer"]
    assert wrong == {}
