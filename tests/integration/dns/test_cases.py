"""Tests the lookup logic against answers on which established authoritative servers agree."""

from pathlib import Path

import pytest

from tests.support.cases.dns import LookupBackend, PacketBackend, ferret_cases, main, run
from tests.support.paths import DATA_DIR

DATA = DATA_DIR / "dns"


def test_every_case_of_the_ferret_dataset() -> None:
    """8.3: every section of an encoded answer matches the reference servers."""
    assert run(ferret_cases(DATA / "ferret.jsonl"), PacketBackend(LookupBackend())) == (2_000, 0)


def test_every_query_against_the_corner_case_zone(capsys: pytest.CaptureFixture[str]) -> None:
    """8.3: the cases cover wildcards, empty non-terminals, chains, loops, referrals and escapes."""
    arguments = ["queries.tsv", "--zone", "smart-app.test.zone", "--udp"]
    assert main([a if a.startswith("-") else str(DATA / a) for a in arguments]) == 0
    assert capsys.readouterr().out == "21 passed, 0 failed\n"


def test_partially_specified_expectations(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """12.5: `*` matches any answer, and any one of several response codes may match."""
    zone, queries = tmp_path / "z.zone", tmp_path / "queries.tsv"
    zone.write_text("z.\t60\tIN\tSOA\tns.z. root.z. 1 2 3 4 5\nz.\t60\tIN\tNS\tns.z.\n")
    rows = [
        ("z.", "ANY", "NOERROR", "*", "any rrset"),
        ("z.", "SOA", "NOERROR|REFUSED", "*"),
        ("no.z.", "A", "NOERROR|NXDOMAIN", ""),
        ("z.", "NS", "NOERROR", "NS:ns.z."),
        ("z.", "A", "NXDOMAIN", "*", "wrong on purpose"),
        ("z.", "NS", "NOERROR", "", "wrong on purpose"),
    ]
    queries.write_text("".join("\t".join(row) + "\n" for row in rows))
    assert main([str(queries), "--zone", str(zone)]) == 1
    output_lines = capsys.readouterr().out.splitlines()
    assert output_lines[0] == "z. A: rcode NOERROR, not NXDOMAIN"
    assert output_lines[1].startswith("z. NS: answer lacks []")
    assert output_lines[2:] == ["4 passed, 2 failed"]
