"""Runs custom domain cases."""

import asyncio
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from aiohttp.test_utils import make_mocked_request

from smartgw.base.reserved_names import Reserved
from smartgw.control.api.authentication import Operator
from smartgw.control.api.operations import ApiRequest
from smartgw.control.api.responses import REQUEST_ID, ApiError
from smartgw.features.apps.queries import name_holder
from smartgw.features.apps.records import register
from smartgw.features.domains import lifecycle
from smartgw.features.domains.api.models import DomainWrite, DomainWriteQuery
from smartgw.features.domains.lifecycle import ClaimLifecycle, ClaimState
from smartgw.features.domains.names import NameRefused, canonical_domain
from smartgw.features.domains.prober import CheckResult, Claim, ProofProber
from smartgw.features.domains.proofs import (
    PROVEN,
    AliasCheck,
    DomainProof,
    HttpAnswer,
    ProofFinding,
    ProofVerdict,
    cname_target,
    combine_verdicts,
    delegation_name,
    delegation_target,
    detect_misplaced,
    evaluate_resolver,
    evaluate_servers,
    proof_file,
    wrong_names,
)
from smartgw.features.domains.records import DomainClaim
from smartgw.features.domains.service import DomainWatcher
from smartgw.state.kinds import Record
from smartgw_dns.dns_answer import DnsAnswer
from smartgw_dns.public_suffixes import is_public_suffix
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.cases.files import Outcome, lines, rows
from tests.support.domains.stores import WatchedStore

BASE = "smart-app.example"
RESERVED = Reserved.of([BASE], ["api.gateways.example"])
ZONE = "example.com"


def names(file: Path) -> Iterator[Outcome]:
    """The canonical form of a name, or the reason it is rejected."""
    for written, expected, *_ in rows(file):
        try:
            actual = canonical_domain(json.loads(written), RESERVED, is_public_suffix)
        except NameRefused as refused:
            actual = refused.reason.value
        yield written, expected, actual


def proof_checks(file: Path) -> Iterator[Outcome]:
    """One cluster's verdict and reason, given what it observes."""
    for case in lines(file):
        found = PROOF_CHECKS[case["proof"]](case)
        actual = {"verdict": found.verdict.value, "reason": found.reason and found.reason.value}
        yield f"{case['id']} {case['why']}", case["want"], actual


def txt(case: Mapping[str, Any]) -> ProofFinding:
    """Check a TXT record. The resolver is used only if the case provides its response."""
    servers = {name: dns_answer(found) for name, found in case["servers"].items()}
    finding = evaluate_servers(case["token"], servers)
    if finding is None:
        assert case["resolver"], "the resolver must not be queried"
        return evaluate_resolver(case["token"], dns_answer(case["resolver"]))
    assert not case["resolver"], "the resolver must be queried"
    elsewhere = {
        name: dns_answer({"TXT": t}).texts for name, t in case.get("elsewhere", {}).items()
    }
    queried_names = wrong_names(case["domain"], ZONE, DomainProof.TXT)
    return detect_misplaced(
        case["token"], finding, {n: t for n, t in elsewhere.items() if n in queried_names}
    )


def alias(case: Mapping[str, Any]) -> ProofFinding:
    """Follow CNAMEs from the domain or from its ACME challenge name."""
    delegated = case["proof"] == DomainProof.DELEGATION
    name = delegation_name(case["domain"]) if delegated else case["domain"]
    target = (delegation_target if delegated else cname_target)(case["token"], BASE)
    start = dns_answer(case["dns"].get(name))
    queried_names, finding = AliasCheck(name, [target], RESERVED), None
    while finding is None:
        finding = queried_names.feed(
            {"ns1.example.com": dns_answer(case["dns"].get(queried_names.name))}
        )
    return queried_names.confirm(start) if finding == PROVEN else finding


def file(case: Mapping[str, Any]) -> ProofFinding:
    """Fetch the proof file. The case must provide a response for each request."""
    queried_names, finding = proof_file(case["domain"], case["token"], case["app"]), None
    hops = iter(case["hops"])
    while finding is None:
        hop = dict(next(hops))
        hop["body"] = hop.get("body", "").encode()
        finding = queried_names.feed(HttpAnswer(**hop))
    return finding


PROOF_CHECKS: dict[str, Callable[[Mapping[str, Any]], ProofFinding]] = {
    "txt": txt,
    "cname": alias,
    "delegation": alias,
    "file": file,
}


def dns_answer(found: Mapping[str, Any] | None) -> DnsAnswer:
    """Parse a DNS response from a case."""
    if found is None:
        return DnsAnswer("NXDOMAIN")
    return DnsAnswer(
        found.get("rcode", "NOERROR"),
        tuple("".join(strings).encode() for strings in found.get("TXT", ())),
        found.get("CNAME"),
        tuple(found.get("A", ())) + tuple(found.get("AAAA", ())),
        found.get("aa", True),
        found.get("without_checks", ""),
    )


def verdicts(file: Path) -> Iterator[Outcome]:
    """The combined verdict of several clusters."""
    for proven_count, missing_count, unclear, quorum, expected, *_ in rows(file):
        all_verdicts = [ProofVerdict.PROVEN] * int(proven_count) + [ProofVerdict.GONE] * int(
            missing_count
        )
        all_verdicts += [ProofVerdict.UNCLEAR] * int(unclear)
        yield (
            f"{proven_count} {missing_count} {unclear} of {quorum}",
            expected,
            combine_verdicts(all_verdicts, int(quorum)).value,
        )


def lifecycles(file: Path) -> Iterator[Outcome]:
    """The lifecycle of a claim, step by step."""
    for case in lines(file):
        claim: ClaimLifecycle | None = None
        expected, actual = [], []
        for number, step in enumerate(case["steps"]):
            before = claim.token if claim is not None else ""
            claim = apply_claim_step(claim, step, f"token-{number}")
            summary: dict[str, object] = {
                "state": "none" if claim is None else claim.state.value,
                "served": claim is not None and claim.served,
                "next": None
                if claim is None or claim.next_check is None
                else int(claim.next_check),
            }
            if step["does"] == "ask":
                assert claim is not None
                summary["token"] = "same" if claim.token == before else "new"
            expected.append(step["want"])
            actual.append(summary)
        yield f"{case['id']} {case['why']}", expected, actual


def apply_claim_step(
    claim: ClaimLifecycle | None, step: Mapping[str, Any], token: str
) -> ClaimLifecycle | None:
    """Apply one step to a claim."""
    now = step["at"]
    if step["does"] == "ask":
        return lifecycle.request(claim, now, token, mapped=step.get("mapped", False))
    assert claim is not None
    if step["does"] == "look":
        return lifecycle.apply_check(
            claim, now, ProofVerdict(step["verdict"]), requested=step.get("asked", False)
        )
    return lifecycle.release(claim, now, app_deleted=step["does"] == "app_deleted")


def contests(file: Path) -> Iterator[Outcome]:
    """Whether the API gives a domain to an app that has proven it while another app has it."""

    async def run() -> list[Outcome]:
        contest = Contest()
        return [
            (description, expected, await contest.decide(f"n{number}", *facts))
            for number, (*facts, expected, description) in enumerate(rows(file))
        ]

    yield from asyncio.run(run())


class Contest:
    """The real API and watcher, with a prober that finds what a case says."""

    def __init__(self) -> None:
        self._store = WatchedStore()
        self._seen = ProofVerdict.GONE
        watcher = DomainWatcher(self._store, cast(ProofProber, self), "east", "g1", lambda: 1)
        api, _ = make_fake_api(FakeGateway(store=self._store, domains=watcher))
        self._put_domain = next(
            handler
            for operation, handler in api.operations(internal=True)
            if operation.name == "put_domain"
        )

    async def check(self, claim: Claim, only: DomainProof) -> CheckResult:
        return CheckResult(only, ProofFinding(self._seen), ZONE)

    async def decide(
        self, name: str, state: str, proof: str, seen: str, tenant: str, named: str
    ) -> str:
        """Return `moves`, or the reason why the new app does not get the domain."""
        domain, old, new = f"{name}.{ZONE}", f"old-{name}", f"new-{name}"
        self._seen = ProofVerdict.GONE if seen == "-" else ProofVerdict(seen)
        source = old if named == "yes" else None
        hostnames = [domain] if proof == "vouched" else []
        if hostnames and source and tenant == "same":
            # `from` moves only claims. To move a hostname, a service removes it from the old app.
            hostnames, source = [], None
        claim = DomainClaim(domain, new, "a" * 32, ClaimState.PROVEN, False, 0, 0, DomainProof.TXT)
        records: list[Record] = [
            register(app_id=old, tenant="acme", hostnames=hostnames),
            register(app_id=new, tenant="acme" if tenant == "same" else "other"),
            claim,
        ]
        if state != "none" and proof != "vouched":
            held = replace(claim, app_id=old, token="b" * 32, mapped=state != "proven")
            records.append(replace(held, state=ClaimState(state), proof=DomainProof(proof)))
        for record in records:
            await self._store.write(record)
        request = make_mocked_request("PUT", "/")
        request[REQUEST_ID] = name
        path, body = {"app_id": new, "domain": domain}, DomainWrite.model_validate({"from": source})
        try:
            await self._put_domain(
                ApiRequest(request, Operator.caller, path, DomainWriteQuery(), body)
            )
        except ApiError as refused:
            return refused.reason
        return "moves" if name_holder(self._store.state, domain) == new else "stays"
