"""`./run test --cases PATH`."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cases import dns
from tests.support.cases.kinds import KINDS, find_case_files, unrecognized_files
from tests.support.paths import DATA_DIR, REPO


def run_cases(path: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(REPO / "run"), "test", "--cases", path, "-p", "no:cacheprovider"]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)


@pytest.mark.extended
def test_an_outside_folder_is_run_and_reported(tmp_path: Path) -> None:
    folder = tmp_path / "mine"
    (folder / "nested").mkdir(parents=True)
    (folder / "names.tsv").write_text('name\twant\n"A.com"\tb.com\n"C.com"\tc.com\n')
    (folder / "nested/names-2.tsv").write_text('name\twant\n"D.com"\td.com\n')
    (folder / "notes.txt").touch()
    shutil.copy(DATA_DIR / "certificates/sni.jsonl", folder)  # Without its store.json.
    result = run_cases("mine", tmp_path)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED, result.stderr
    assert "collected 3 items\n" in result.stdout
    assert "\"A.com\"\n  expected: 'b.com'\n  actual:   'a.com'\n" in result.stdout
    assert f"No such file or directory: '{folder}/store.json'" in result.stdout
    assert f"{folder}: notes.txt\n" in result.stdout
    assert "mine/names.tsv: 1 passed, 1 failed\n" in result.stdout
    assert "All cases: 2 passed, 2 failed\n" in result.stdout


@pytest.mark.extended
@pytest.mark.parametrize(
    ("path", "message"), [(".", "found no case files"), ("missing", "does not exist")]
)
def test_a_path_without_cases_is_a_usage_error(path: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "manifest.json").write_text('[{"file": "another.format"}]')
    result = run_cases(path, tmp_path)
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert message in result.stderr


def test_the_suite_finds_all_of_its_case_files() -> None:
    found = find_case_files(DATA_DIR)
    assert [kind.pattern for kind in KINDS if kind not in found.values()] == []
    assert unrecognized_files(DATA_DIR / "http1", found) == []


def test_dns_expectations_can_be_partial(tmp_path: Path) -> None:
    """`*` matches any answer, and any one of several response codes may match."""
    zone = "z.\t60\tIN\tSOA\tns.z. root.z. 1 2 3 4 5\nz.\t60\tIN\tNS\tns.z.\n"
    (tmp_path / "z.zone").write_text(zone)
    rows = [
        ("z.", "ANY", "NOERROR", "*", "any rrset"),
        ("z.", "SOA", "NOERROR|REFUSED", "*"),
        ("no.z.", "A", "NOERROR|NXDOMAIN", ""),
        ("z.", "NS", "NOERROR", "NS:ns.z."),
        ("z.", "A", "NXDOMAIN", "*", "wrong on purpose"),
        ("z.", "NS", "NOERROR", "", "wrong on purpose"),
    ]
    queries = tmp_path / "queries.tsv"
    queries.write_text("".join("\t".join(row) + "\n" for row in rows))
    *right, wrong_rcode, wrong_answer = dns.run(queries)
    assert [expected == actual for _, expected, actual in right] == [True] * 4
    assert wrong_rcode == ("z. A", {"rcode": "NXDOMAIN"}, {"rcode": "NOERROR"})
    assert wrong_answer == (
        "z. NS",
        {"rcode": "NOERROR", "answer": set()},
        {"rcode": "NOERROR", "answer": {("NS", b"\2ns\1z\0")}},
    )
