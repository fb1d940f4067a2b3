"""Temporary certificates, probes and domain claims behind a CDN."""

from dataclasses import replace
from typing import Any

import pytest

from smartgw.features.certificates.data.probe_nonce import sign_answer, verify_answer
from smartgw.features.certificates.probes.findings import (
    ProbeObservation,
    ProbeTicket,
    probe_result,
)
from smartgw.features.domains.lifecycle import (
    GRACE_SECONDS,
    ClaimLifecycle,
    ClaimState,
    apply_check,
)
from smartgw.features.domains.proofs import ProofVerdict, combine_verdicts
from smartgw.proxy.https import HttpsRules
from smartgw_certs.pending import PendingOrder
from smartgw_certs.selection import Certificate
from tests.support.gateways.gateway import identity_of
from tests.support.in_process.proxy import InProcessProxy

NAME = "shop.apps.example"


@pytest.mark.parametrize("trusted", [False, True])
async def test_temporary_certificate_serves_only_challenges(trusted: bool) -> None:
    """The connection serves its own hostname once the certificate has been issued."""
    issued = {"other.apps.example"}
    rules = HttpsRules(issued.__contains__)
    rules.set_pending_orders([PendingOrder((NAME,), {"token": "answer"})])
    proxy = InProcessProxy()

    def is_refused(app: str, target: str) -> bool:
        exchange = proxy.exchange(app, request=f"GET {target}")
        exchange.hostname = exchange.request.authority
        client = exchange.downstream.client_address
        client.certificate = Certificate(frozenset(), 0, 0)
        client.server_name = NAME.encode()
        client.trusted = trusted
        return rules.is_misdirected(exchange)

    assert not is_refused("shop", "/.well-known/acme-challenge/token")
    assert is_refused("shop", "/.well-known/acme-challenge/../../admin")
    assert is_refused("shop", "/")
    issued.add(NAME)
    assert not is_refused("shop", "/")
    assert is_refused("other", "/")


@pytest.mark.parametrize(
    ("certificate", "seen", "findings"),
    [
        ("ours", {"gateway": "gw"}, []),
        (None, {"gateway": "gw"}, []),
        ("ours", {"gateway": "gw", "needs_https": True}, ["cdn_redirect_loop"]),
        ("ours", {"status": 522}, ["cdn_origin_error"]),
        ("ours", {"status": 404}, ["wrong_address"]),
        (None, {"status": 502}, ["no_certificate"]),
        (None, {"status": 526}, ["no_certificate", "cdn_strict"]),
    ],
)
def test_probe_findings(certificate: str | None, seen: dict[str, Any], findings: list[str]) -> None:
    """A CDN is reported only if visitors cannot get through it."""
    ticket = ProbeTicket(NAME, "nonce", 1, certificate, https=True, port=443)
    cdn = ProbeObservation("192.0.2.1", certificate="edge", served=True, between=("CF-Ray: 1",))
    result = probe_result(ticket, [replace(cdn, **seen)])
    assert [item["finding"] for item in result["findings"]] == findings


def test_probe_answers_cannot_be_forged_or_replayed() -> None:
    """The signature is bound to the installation, the nonce and the hostname."""
    ours = identity_of("ours")
    keys = [ours.public_key]
    assert verify_answer(sign_answer("0a", NAME, ours), "0a", NAME, keys)
    for forged in (
        "0a",
        "not hex",
        sign_answer("0b", NAME, ours),
        sign_answer("0a", "other.example", ours),
        sign_answer("0a", NAME, identity_of("theirs")),
    ):
        assert not verify_answer(forged, "0a", NAME, keys)


@pytest.mark.parametrize("state", ClaimState)
def test_reaching_the_gateways_only_keeps_a_served_claim(state: ClaimState) -> None:
    """One cluster's evidence ends the countdown, but activates no other claim."""
    claim = ClaimLifecycle(state, mapped=True, since=0, next_check=0, token="token")
    verdicts = [ProofVerdict.GONE, ProofVerdict.GONE, ProofVerdict.REACHABLE]
    after = apply_check(claim, GRACE_SECONDS + 1, combine_verdicts(verdicts, quorum=2))
    assert after is not None
    assert after.state is (ClaimState.ACTIVE if claim.served else state)
