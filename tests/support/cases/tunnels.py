"""Runs tunnel and model catalog cases."""

import asyncio
import base64
import json
import math
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from smartgw.base.client_ip import client_ip_key
from smartgw.base.errors import Reason
from smartgw.features.hosts.tokens import EnrollmentToken
from smartgw.features.hosts.tunnels.admission import TunnelTrust, authorize_handshake
from smartgw.features.hosts.tunnels.anonymous_limit import HandshakeLimiter
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.requested_model import is_form, requested_model
from smartgw.features.models.data.salts import salts_of
from smartgw.routing.clusters.retries import RULES, AttemptFailure, Replay, RequestKind, may_retry
from smartgw.routing.model_catalog import AppAvailability, Deployment, candidates
from smartgw.routing.tunnels import HandshakeNonce
from smartgw.telemetry.outcomes import outcome_of
from smartgw_hosts.http.heads import PASS, HeaderClassifier, HeadLimits, parse_request
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import Identity, PublicKey
from smartgw_hosts.tunnel.handshake import HandshakeRefused, handshake_length, read_handshake
from tests.support.cases.files import Outcome, lines, rows
from tests.support.cases.models import Catalogs

_NOW = 1_000.0
_NAMES = HeaderClassifier(lambda _: PASS)
_READS = ("GET", "HEAD", "OPTIONS")
_FAILURES = {
    **dict.fromkeys(
        ("no_stream", "unsent", "goaway_lower", "refused_stream"), AttemptFailure.TUNNEL_REFUSED
    ),
    **dict.fromkeys(("lost", "reset_internal", "reset_cancel"), AttemptFailure.TUNNEL_LOST),
}


def handshakes(file: Path) -> Iterator[Outcome]:
    """Which handshakes are accepted, and how the others are rejected."""
    gateway = json.loads(file.with_name("gateway.json").read_text())
    for case in lines(file):
        request = base64.b64decode(case["request"])
        yield (
            f"{case['id']}: {case['why']}",
            case["answer"],
            handshake_response(gateway | case["with"], request),
        )


def handshake_response(gateway: Mapping[str, Any], request: bytes) -> dict[str, Any]:
    """Return the response to a raw handshake request."""
    nonce = None
    if gateway["nonce"] is not None:
        nonce = HandshakeNonce(gateway["nonce"], _NOW - gateway["nonce_age"])
        if gateway["nonce_used"]:
            nonce.consume(gateway["nonce"], _NOW)
    head, _, rest = request.partition(b"\r\n\r\n")
    try:
        length = handshake_length(parse_request(head, _NAMES, HeadLimits()))
        handshake = read_handshake(rest, length)
        admission = authorize_handshake(
            handshake, nonce, tunnel_trust(gateway), _NOW, gateway["now"]
        )
    except HandshakeRefused as refused:
        return {"status": refused.status, "reason": refused.reason.value}
    response: dict[str, Any] = {"status": 101, "apps": [*admission.apps]}
    return response | ({"enrols": True} if admission.token else {})


def tunnel_trust(gateway: Mapping[str, Any]) -> TunnelTrust:
    """Build the tunnel trust settings of the gateway that the cases describe."""
    enrollments = {
        entry["host"]: Enrollment(
            entry["host"],
            PublicKey.parse(entry["key"]),
            entry["cluster"],
            tuple(entry["apps"]),
            entry["expires"],
        )
        for entry in gateway["enrolments"]
    }
    tokens = {
        entry["id"]: EnrollmentToken(
            entry["id"],
            entry["sha256"],
            tuple(entry["apps"]),
            entry["uses"],
            entry["expires"],
            entry["prefix"],
        )
        for entry in gateway["tokens"]
    }
    return TunnelTrust(
        cluster=gateway["cluster"],
        names=frozenset(gateway["names"]),
        enrollments=None if gateway["state"] == "unknown" else enrollments,
        tokens=tokens,
        can_store=gateway["state"] == "there",
    )


def retries(file: Path) -> Iterator[Outcome]:
    """Whether a request is retried when its tunnel fails.

    This checks only the retry rules. tests/e2e/features/hosts/tunnels/test_tunnel_retries.py runs
    many of the cases against a real gateway, including `goaway_higher`, which never reaches these
    rules.
    """
    for request, event, body, began, left, attempt, others, budget, then, description in rows(file):
        if event == "goaway_higher":
            continue
        method, _, model = request.partition(" ")
        failure = _FAILURES[event]
        kind = RequestKind.REPEATABLE if model else RequestKind.WRITE
        retried = may_retry(
            failure,
            RequestKind.READ if method in _READS else kind,
            Replay.READY if body != "gone" and began == "no" else Replay.IMPOSSIBLE,
            tunnel_failures=int(attempt),
        )
        if retried and others != "none" and (budget == "yes" or not RULES[failure].budgeted):
            found = others
        elif began == "yes":
            found = "break"
        elif method in _READS:
            found = "502"
        else:
            never_sent = failure is AttemptFailure.TUNNEL_REFUSED and began == "no"
            found = f"502:{'none' if never_sent else left}"
        yield f"{request} {event}: {description}", then, found


def callers(file: Path) -> Iterator[Outcome]:
    """Unauthenticated clients are rate limited, but enrolled hosts are not."""
    for case in lines(file):
        limit = HandshakeLimiter()
        expected = [event[3] for event in case["events"]]
        actual = [_handshake_status(limit, *event[:3]) for event in case["events"]]
        yield f"{case['id']}: {case['why']}", expected, actual


def _handshake_status(
    limit: HandshakeLimiter, now: float, address: str, kind: str
) -> int | list[int]:
    """Return the status of a handshake, with Retry-After for a 429."""
    caller = client_ip_key(address)
    wait = limit.wait(caller, now, known=kind != "stranger")
    if wait:
        return [429, math.ceil(wait)]
    limit.record_result(caller, now, succeeded=kind == "good")
    return 101 if kind == "good" else 403


def bodies(file: Path) -> Iterator[Outcome]:
    """Which model a call requests."""
    for case in lines(file):
        body, kind = base64.b64decode(case["body"]), case["content_type"].encode()
        try:
            held = HeldBody(is_json=not is_form(kind))
            held.feed(body)
            held.finish()
            model = requested_model(held, kind, case["default"])
            response: dict[str, Any] = {"model": model}
        except BadCall:
            response = {"status": 400, "reason": "invalid_request_body"}
        yield f"{case['id']}: {case['why']}", case["answer"], response


def draws(file: Path) -> Iterator[Outcome]:
    """Deployments are chosen by weight among those that are available."""
    for deployments, can_serve, number, expected in rows(file):
        parts = [part.split(":") for part in deployments.split()]
        weighted = tuple(Deployment(name, name, int(weight)) for name, weight in parts)
        serving = {name: AppAvailability.AWAY for name, _ in parts}
        serving |= dict.fromkeys(can_serve.replace("-", "").split(), AppAvailability.SERVING)
        order = candidates(weighted, serving, partial(float, number), peers=False)
        actual = order[0].deployment.deployment_id if order else "-"
        yield f"{deployments} of {can_serve} at {number}", expected, actual


def salts(file: Path) -> Iterator[Outcome]:
    """The salts of a catalog."""
    for case in json.loads(file.read_text()):
        identity = Identity.from_seed(bytes.fromhex(case["identity_seed"]))
        found = salts_of(identity, case["app_id"])
        yield f"salts of {case['app_id'][:40]}", (case["cache"], case["media"]), found


def outcomes(file: Path) -> Iterator[Outcome]:
    """Each request has exactly one outcome."""
    for status, reason, expected, description in rows(file):
        known = None if reason == "-" else Reason(reason)
        yield f"{status} {reason}: {description}", expected, outcome_of(int(status), known).value


def models(file: Path) -> Iterator[Outcome]:
    """Where catalog calls are routed, and how others are rejected."""

    async def run_calls() -> list[Outcome]:
        gateway = Catalogs(json.loads(file.with_name("catalogues.json").read_text()))
        return [
            (
                f"{case['id']}: {case['why']}",
                case["answer"],
                _normalize_result(case, gateway.call(case)),
            )
            for case in lines(file)
        ]

    yield from asyncio.run(run_calls())


def _normalize_result(case: Mapping[str, Any], actual: dict[str, Any]) -> Any:
    """Convert a result to the case format, where several deployments may be acceptable."""
    chosen = actual.get("deployment")
    return case["answer"] if chosen in case["answer"].get("deployments", ()) else actual
