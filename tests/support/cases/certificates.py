"""Runs certificate cases: `./run cases certificates DIR`.

DIR has the layout of tests/data/certificates, and missing files are skipped. The output ends with
`N passed, N failed`.
"""

import base64
import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from smartgw_certs import schedule
from smartgw_certs.admission import Obstacle, Used, Wanted, admit, unwanted
from smartgw_certs.caa import Caa, CaaLook, CaaQuestion, CaaVerdict
from smartgw_certs.checks import CertificateRefused, read
from smartgw_certs.choice import Certificate, CertificateIndex, choose
from smartgw_certs.schedule import Failures, Issued, Period, Step, Then, consequence
from tests.support.cases.domains import Outcome, Part, lines, rows, run

NOW = 1_800_000_000
BASE = "smart-app.example"
SERVED = ("active", "failing", "vouched")


def schedules(folder: Path) -> Iterator[Outcome]:
    """9.3: When the next attempt is due, and which gateway makes it."""
    for case in lines(folder / "schedules.jsonl"):
        issued, window = case["certificate"], case.get("window")
        if issued is not None:
            issued = Issued(issued["id"], Period(issued["not_before"], issued["not_after"]))
        failures = Failures(
            case.get("failures", 0), case.get("failed_at", 0), case.get("retry_after", 0)
        )
        span = None if window is None else Period(**window)
        got = {"at": schedule.next_attempt(issued, span, failures, case["now"])}
        if "authority" in case["want"]:
            got["authority"] = schedule.turn(failures.count, case["authorities"])
        yield _named(case), case["want"], got


def orders(folder: Path) -> Iterator[Outcome]:
    """9.2: Whether an order starts, and how the domain is validated."""
    for case in lines(folder / "orders.jsonl"):
        wanted = Wanted(
            case["domain"],
            case["claim"] in SERVED,
            case["app"] == "retired",
            case["next_at"],
            case["written"],
            case["replaces"],
        )
        others = [
            Certificate(frozenset(one["names"]), one["not_before"], one["not_after"])
            for one in case["others"]
        ]
        got = admit(
            wanted,
            case.get("now", NOW),
            on=case["on"],
            others=others,
            open_ways=case["open"],
            caa=case["caa"],
            used=Used(*case["used"]),
        )
        key = "no" if isinstance(got, Obstacle) else "begin"
        yield _named(case), case["want"], {key: got.value}


def caa(folder: Path) -> Iterator[Outcome]:
    """9.2: Whether CAA allows our CA to issue, using only the lookups that the case provides."""
    for case in lines(folder / "caa.jsonl"):
        asking = CaaQuestion(
            ("authority.example",), "https://authority.example/acct/17", case["way"]
        )
        look = CaaLook(case["name"], asking)
        verdict: CaaVerdict | None = None
        while verdict is None:
            found = case["dns"].get(look.name, [])
            if isinstance(found, str):
                verdict = look.take(None)
            elif isinstance(found, dict):
                verdict = look.take((), found["CNAME"])
            else:
                verdict = look.take([*map(_caa, found)])
        yield _named(case), case["want"], verdict.value


def _caa(text: str) -> Caa:
    found = re.fullmatch(r'(\d+) (\S+) "(.*)"', text)
    assert found is not None, text
    return Caa(int(found[1]), found[2], found[3])


def leases(folder: Path) -> Iterator[Outcome]:
    """9.3: Only one order runs per name, even if a gateway crashes or freezes."""
    for case in lines(folder / "leases.jsonl"):
        name = _Name()
        want, got = [], []
        for step in case["steps"]:
            want.append(step["want"])
            refused = name.do(step["gateway"], step["does"], step["at"])
            got.append(
                {"ok": True, "revision": name.revision}
                if refused is None
                else {"ok": False, "why": refused}
            )
        yield _named(case), want, got


class _Name:
    """The record of one name, in a store with compare-and-set writes."""

    def __init__(self) -> None:
        self.revision = 0
        self.written: float | None = None
        self.due = True
        self.known: dict[str, int] = {}

    def do(self, gateway: str, does: str, at: float) -> str | None:
        """Perform a step and return the rejection reason, if any."""
        if does == "begin":
            due = 0.0 if self.due else at + 1
            wanted = Wanted("shop.example.com", True, False, due, self.written)
            if refused := unwanted(wanted, at, on=True, others=()):
                return "not_due" if refused is Obstacle.NOT_YET else refused.value
        elif self.known.get(gateway) != self.revision:
            return "lost"
        self.revision += 1
        ends = does in ("store", "fail")
        self.written = None if ends else at
        self.known[gateway] = 0 if ends else self.revision
        self.due = self.due and does != "store"
        return None


def answers(folder: Path) -> Iterator[Outcome]:
    """9.6: How each response from the CA is handled."""
    for step, status, kind, after, then, failed, why in rows(folder / "answers.tsv"):
        got = consequence(
            step,
            int(status),
            kind.replace("-", ""),
            int(after.replace("-", "") or 0),
            replaces=step == Step.ORDER,
        )
        shown = got.then.value
        if got.then is Then.LATER:
            shown = f"after {got.wait} s" if got.wait else "by the row of waits"
        yield f"{step} {kind}: {why}", [then, failed], [shown, "yes" if got.failed else "no"]


def sni(folder: Path) -> Iterator[Outcome]:
    """9.8: Which certificate is selected for an SNI name."""
    if not (folder / "store.json").exists():
        return
    store = json.loads((folder / "store.json").read_text())
    ids: dict[Certificate, str] = {}
    for one in store["certificates"]:
        names, span = frozenset(one["names"]), (one["not_before"], one["not_after"])
        ids[Certificate(names, *span, by_operator=one["by"] == "operator")] = one["id"]
    served = {*store["served"], BASE, "api.gateways.example"}

    def is_served(name: str) -> bool:
        above = name.partition(".")[2]
        return name in served or f"*.{above}" in served or above == BASE

    index = CertificateIndex(ids)
    for case in lines(folder / "sni.jsonl"):
        chosen = choose(index, case["sni"], BASE, is_served, store["now"])
        yield _named(case), case["want"], ids[chosen] if chosen else "unrecognized_name"


def checks(folder: Path) -> Iterator[Outcome]:
    """9.7: Whether a certificate is activated."""
    for case in lines(folder / "checks.jsonl"):
        got = "good"
        try:
            read(case["chain"].encode(), base64.b64decode(case["key_b64"]), NOW, case["names"])
        except CertificateRefused as refused:
            got = refused.fault.value
        yield _named(case), case["want"], got


def _named(case: Mapping[str, Any]) -> str:
    return f"{case['id']} {case['why']}"


PARTS: tuple[Part, ...] = (schedules, orders, caa, leases, answers, sni, checks)


def main(argv: Sequence[str]) -> int:
    """Run the cases in a directory. Return 0 if there is at least one and all pass."""
    return run(PARTS, "./run cases certificates", argv)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
