"""Runs certificate cases."""

import base64
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from smartgw_certs import schedule
from smartgw_certs.admission import Obstacle, OrderCandidate, choose_challenges, skip_reason
from smartgw_certs.caa import Caa, CaaIssuer, CaaLookup, CaaVerdict
from smartgw_certs.checks import CertificateRefused, load_upload
from smartgw_certs.limits import ACCOUNT_ORDERS, DOMAIN_CERTIFICATES, Usage, allowed_at
from smartgw_certs.schedule import (
    Failures,
    IssuedCertificate,
    NextAction,
    Period,
    Step,
    decide_retry,
)
from smartgw_certs.selection import Certificate, CertificateIndex, choose
from tests.support.cases.files import Outcome, lines, rows

NOW = 1_800_000_000
BASE = "smart-app.example"
SERVED = ("active", "failing", "vouched")


def schedules(file: Path) -> Iterator[Outcome]:
    """When the next attempt is due, and which gateway makes it."""
    for case in lines(file):
        issued, window = case["certificate"], case.get("window")
        if issued is not None:
            issued = IssuedCertificate(
                issued["id"], Period(issued["not_before"], issued["not_after"])
            )
        failures = Failures(
            case.get("failures", 0), case.get("failed_at", 0), case.get("retry_after", 0)
        )
        span = None if window is None else Period(**window)
        actual = {"at": schedule.next_attempt(issued, span, failures, case["now"])}
        if "authority" in case["want"]:
            actual["authority"] = schedule.ca_index(failures.count, case["authorities"])
        yield _case_name(case), case["want"], actual


def orders(file: Path) -> Iterator[Outcome]:
    """Whether an order starts, and how the domain is validated."""
    for case in lines(file):
        wanted = OrderCandidate(
            case["domain"],
            case["claim"] in SERVED,
            case["app"] == "retired",
            case["next_at"],
            case["written"],
        )
        others = [
            Certificate(frozenset(entry["names"]), entry["not_before"], entry["not_after"])
            for entry in case["others"]
        ]
        now = case.get("now", NOW)
        choice = skip_reason(wanted, now, enabled=case["on"], others=others) or choose_challenges(
            case["domain"], usable_types=case["open"], caa=case["caa"]
        )
        if isinstance(choice, Obstacle):
            actual = {"no": choice.value}
        elif _is_limited(case, now):
            actual = {"no": Obstacle.LIMITS.value}
        else:
            actual = {"begin": choice[0].value}
        yield _case_name(case), case["want"], actual


def _is_limited(case: Mapping[str, Any], now: float) -> bool:
    """Return whether the order is for a new name, and waits because of orders just placed."""
    orders, per_domain, per_name = case["used"]
    is_renewal = case["replaces"] or per_name > 0
    return not is_renewal and any(
        allowed_at(limit, Usage([(now, "")] * count), "", now, now) > now
        for limit, count in ((ACCOUNT_ORDERS, orders), (DOMAIN_CERTIFICATES, per_domain))
    )


def caa(file: Path) -> Iterator[Outcome]:
    """Whether CAA allows our CA to issue, using only the lookups that the case provides."""
    for case in lines(file):
        caa_query = CaaIssuer(
            ("authority.example",), "https://authority.example/acct/17", case["way"]
        )
        lookup = CaaLookup(case["name"], caa_query)
        verdict: CaaVerdict | None = None
        while verdict is None:
            found = case["dns"].get(lookup.name, [])
            if isinstance(found, str):
                verdict = lookup.feed(None)
            elif isinstance(found, dict):
                verdict = lookup.feed((), found["CNAME"])
            else:
                verdict = lookup.feed([*map(_caa, found)])
        yield _case_name(case), case["want"], verdict.value


def _caa(text: str) -> Caa:
    found = re.fullmatch(r'(\d+) (\S+) "(.*)"', text)
    assert found is not None, text
    return Caa(int(found[1]), found[2], found[3])


def leases(file: Path) -> Iterator[Outcome]:
    """Only one order runs per name, even if a gateway crashes or freezes."""
    for case in lines(file):
        name = _NameRecord()
        expected, actual = [], []
        for step in case["steps"]:
            expected.append(step["want"])
            rejection = name.perform(step["gateway"], step["does"], step["at"])
            actual.append(
                {"ok": True, "revision": name.revision}
                if rejection is None
                else {"ok": False, "why": rejection}
            )
        yield _case_name(case), expected, actual


class _NameRecord:
    """The record of one name, in a store with compare-and-set writes."""

    def __init__(self) -> None:
        self.revision = 0
        self.written: float | None = None
        self.due = True
        self.known: dict[str, int] = {}

    def perform(self, gateway: str, action: str, at: float) -> str | None:
        """Perform a step and return the rejection reason, if any."""
        if action == "begin":
            due = 0.0 if self.due else at + 1
            wanted = OrderCandidate("shop.example.com", True, False, due, self.written)
            if rejection := skip_reason(wanted, at, enabled=True, others=()):
                return "not_due" if rejection is Obstacle.NOT_YET else rejection.value
        elif self.known.get(gateway) != self.revision:
            return "lost"
        self.revision += 1
        ends = action in ("store", "fail")
        self.written = None if ends else at
        self.known[gateway] = 0 if ends else self.revision
        self.due = self.due and action != "store"
        return None


def answers(file: Path) -> Iterator[Outcome]:
    """How each response from the CA is handled."""
    for step, status, kind, after, then, failed, description in rows(file):
        actual = decide_retry(
            step,
            int(status),
            kind.replace("-", ""),
            int(after.replace("-", "") or 0),
            replaces=step == Step.ORDER,
        )
        summary = actual.action.value
        if actual.action is NextAction.RETRY_LATER:
            summary = f"after {actual.wait} s" if actual.wait else "by the row of waits"
        yield (
            f"{step} {kind}: {description}",
            [then, failed],
            [summary, "yes" if actual.failed else "no"],
        )


def sni(file: Path) -> Iterator[Outcome]:
    """Which certificate is selected for an SNI name."""
    store = json.loads(file.with_name("store.json").read_text())
    ids: dict[Certificate, str] = {}
    for entry in store["certificates"]:
        names, span = frozenset(entry["names"]), (entry["not_before"], entry["not_after"])
        ids[Certificate(names, *span, uploaded=entry["by"] == "operator")] = entry["id"]
    served = {*store["served"], BASE, "api.gateways.example"}

    def is_served(name: str) -> bool:
        parent_domain = name.partition(".")[2]
        return name in served or f"*.{parent_domain}" in served or parent_domain == BASE

    index = CertificateIndex(ids)
    for case in lines(file):
        chosen = choose(index, case["sni"], BASE, is_served, store["now"])
        yield _case_name(case), case["want"], ids[chosen] if chosen else "unrecognized_name"


def checks(file: Path) -> Iterator[Outcome]:
    """Whether a certificate is activated."""
    for case in lines(file):
        actual = "good"
        try:
            load_upload(
                case["chain"].encode(), base64.b64decode(case["key_b64"]), NOW, case["names"]
            )
        except CertificateRefused as rejection:
            actual = rejection.reason.value
        yield _case_name(case), case["want"], actual


def _case_name(case: Mapping[str, Any]) -> str:
    return f"{case['id']} {case['why']}"
