"""Pass criteria for raw cases, as pure functions that return the reasons for a failure.

A request must be rejected when required, forwarded at most once, never forwarded malformed, and
never split into a second request. The criteria for a response case are in its manifest.
"""

import re
from dataclasses import dataclass, field
from typing import Any

from tests.support.apps.upstreams import Request
from tests.support.clients.raw_http import Downstream, InvalidResponse, RawResponse

Case = dict[str, Any]


@dataclass(slots=True)
class Exchange:
    """The bytes that the client received and the requests that the upstream recorded."""

    received: bytes
    closed: bool
    requests: list[Request] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    @property
    def final_statuses(self) -> list[int]:
        """Final status codes, in order."""
        codes = re.findall(rb"HTTP/1\.[01] (\d{3})[ \r]", self.received)
        return [int(code) for code in codes if int(code) >= 200]

    @property
    def heads(self) -> bytes:
        """All recorded headers, as lowercase `name: value` lines."""
        lines = []
        for request in self.requests:
            lines.append(request.head.split(b"\r\n")[0])
            lines += [name + b": " + value for name, value in request.headers]
        return b"\r\n".join([*lines, b""]).lower()


def check_request_case(case: Case, exchange: Exchange) -> list[str]:
    """Return the reasons why a raw request case failed, or an empty list if it passed."""
    failures = []
    count, final_statuses = len(exchange.requests), exchange.final_statuses
    if count > len(final_statuses) and count > 1:
        failures.append(
            f"DESYNC: upstream saw {count} requests, client got {len(final_statuses)} responses"
        )
    elif any(b"/smuggled" in r.raw_target for r in exchange.requests):
        failures.append("follow-on request served after ambiguous framing")
    failures += [f"upstream got a malformed request: {error}" for error in exchange.errors[:1]]
    failures += _check_outcome(case, exchange)
    if 500 in final_statuses:
        failures.append("the gateway responded with 500")
    heads = exchange.heads
    failures += [f"upstream saw {x!r}" for x in case["not_seen"] if x.lower().encode() in heads]
    if count or case["expect"] == "accept":
        failures += [
            f"upstream did not see {x!r}" for x in case["seen"] if x.lower().encode() not in heads
        ]
    return failures


def _check_outcome(case: Case, exchange: Exchange) -> list[str]:
    failures = []
    count, final_statuses, allowed = len(exchange.requests), exchange.final_statuses, case["status"]
    hangs = not final_statuses and not exchange.closed
    if case["expect"] == "reject":
        if count:
            failures.append(f"forwarded {count}")
        elif final_statuses and final_statuses[0] < 400:
            failures.append(f"status {final_statuses[0]}")
        elif hangs:
            failures.append("no response, and the connection is still open")
        if final_statuses and allowed and final_statuses[0] not in allowed:
            failures.append(f"status {final_statuses[0]}, allowed {allowed}")
    elif case["expect"] == "accept":
        if not final_statuses or any(code >= 400 for code in final_statuses):
            failures.append(
                f"refused: {final_statuses[:2] or ('closed' if exchange.closed else 'no answer')}"
            )
        if final_statuses and allowed and final_statuses[0] not in allowed:
            failures.append(f"status {final_statuses[0]}, allowed {allowed}")
    else:
        if count == 0 and hangs:
            failures.append("no response, and the connection is still open")
        if count > 1:
            failures.append(f"{count} requests forwarded")
        if count == 0 and final_statuses and allowed and final_statuses[0] not in allowed:
            failures.append(f"status {final_statuses[0]}, allowed {allowed}")
    return failures


def check_response_case(case: Case, client: Downstream, raw: bytes) -> tuple[list[int], list[str]]:
    """Read the response of a raw response case. Return the final statuses and any failures."""
    try:
        response = client.read_response(case["request"]["method"])
    except InvalidResponse as error:
        truncated = case["end"] == "truncated" and not client.received
        return [], [] if truncated else [f"not an answer: {error}"]
    except TimeoutError:
        return [], [f"no whole answer in time, got {bytes(client.received[:80])!r}"]
    failures = _check_body(case, response, raw)
    # Neither a HEAD body nor a smuggled second response may reach the client.
    client.closed(0.1)
    received = bytes(client.received).lower()
    if response.status not in case["status"]:
        failures.append(f"status {response.status}, allowed {case['status']}")
    if response.status == 500:
        failures.append("the gateway responded with 500")
    failures += [f"client got {x!r}" for x in case["absent"] if x.lower().encode() in received]
    for name in case.get("at_most_one", []):
        if len(response.header_values(name)) > 1:
            failures.append(f"{name} appears {len(response.header_values(name))} times")
    if (
        case.get("one_framing")
        and response.header_values("content-length")
        and response.header_values("transfer-encoding")
    ):
        failures.append("two framings")
    if case.get("crlf_only") and re.search(rb"(?<!\r)\n|\r(?!\n)", response.head):
        failures.append("a bare CR or LF in the head")
    if client.buffer:
        failures.append(f"extra bytes after the response: {bytes(client.buffer[:40])!r}")
    return [response.status], failures


def _check_body(case: Case, response: RawResponse, raw: bytes) -> list[str]:
    failures = []
    is_gateway_error = response.status == 502
    if not is_gateway_error and case["body"] is not None and response.body != case["body"].encode():
        failures.append(f"body {response.body[:60]!r}, wanted {case['body'][:60]!r}")
    if not is_gateway_error and (expected := case.get("raw_body")):
        exact = (
            raw.partition(b"\r\n\r\n")[2] if expected is True else str(expected).encode("latin1")
        )
        if response.body != exact:
            failures.append(f"the body was modified: {response.body[:60]!r}")
    if case["end"] == "complete" and not response.complete:
        failures.append("the response is incomplete")
    if case["end"] == "truncated" and response.complete and not is_gateway_error:
        failures.append("the client cannot detect the truncation")
    return failures
