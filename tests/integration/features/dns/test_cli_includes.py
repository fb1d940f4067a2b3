"""`smartgw zones import` expands `$INCLUDE` directives."""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dns.zone
import pytest

from smartgw.features.dns.cli.zone_files import MAX_INCLUDES
from smartgw_dns.zones.master import MAX_ZONE_FILE_BYTES

Run = Callable[..., Any]

HEAD = "$TTL 300\n@ SOA ns.test. root.test. (\n 1 2 3 4 5 )\n@ NS ns.test.\n"
ZONE = """\
$INCLUDE head
www A 192.0.2.1
$include "parts/two words" sub ; a comment
  TXT "the owner is restored"
origin CNAME restored
; $INCLUDE missing
text TXT ( "$INCLUDE missing"
  "; (" )
$ORIGIN other
$INCLUDE parts/nested
$INCLUDE parts/nested absolute.example.com.
last MX 10 @
"""
FILES = {
    "db.example.com": ZONE,
    "head": HEAD,
    "parts/two words": " AAAA ::1\n$TTL 60\n@ A 192.0.2.2\n$ORIGIN deep\n$INCLUDE parts/nested\n",
    "parts/nested": "$GENERATE 1-2 h$ A 192.0.2.$\r\nalias CNAME h1",
}


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)


@pytest.mark.needs("named-checkzone")
async def test_the_zone_is_the_same_as_in_bind(run: Run, tmp_path: Path) -> None:
    """Origins, owners and TTLs carry into and out of included files as they do in BIND."""
    write(tmp_path, FILES)
    code, _, err = await run("zones", "import", str(tmp_path / "db.example.com"))
    assert (code, err) == (0, "")
    _, exported, _ = await run("zones", "export", "example.com")
    assert normalize(exported) == normalize(compile_with_bind(tmp_path))


def compile_with_bind(directory: Path) -> str:
    command = ["named-checkzone", "-qD", "-i", "none", "-o", "-", "example.com", "db.example.com"]
    return subprocess.check_output(command, cwd=directory, text=True)


def normalize(text: str) -> list[str]:
    return sorted(dns.zone.from_text(text, "example.com").to_text().splitlines())


async def test_an_included_file_does_not_replace_its_zone(run: Run, tmp_path: Path) -> None:
    """When a directory is imported, included files are not zones of their own."""
    zone = f"{HEAD}www A 192.0.2.1\n$INCLUDE part\n"
    write(tmp_path / "zones", {"example.com": zone, "part": "$ORIGIN example.com.\na 60 TXT a\n"})
    code, _, err = await run("zones", "import", str(tmp_path / "zones"))
    assert code == 0
    assert "part: skipped" in err
    assert "www" in (await run("zones", "export", "example.com"))[1]


@pytest.mark.parametrize("command", [("import",), ("diff", "example.com")], ids=["import", "diff"])
@pytest.mark.parametrize(
    ("part", "error"),
    [
        ("\nwww A nonsense", "part:2: invalid A rdata"),
        ("\n\nlast CNAME www", "example.com:6: last.example.com."),
        ("www TXT ( a", "part:1: unbalanced parentheses"),
        ("$INCLUDE", "part:1: expected $INCLUDE FILE"),
        ("$INCLUDE missing", "part:1: cannot include"),
        ("$INCLUDE ../outside", "part:1: cannot include"),
        ("$INCLUDE /etc/passwd", "part:1: cannot include"),
        ("$INCLUDE link", "part:1: cannot include"),
        ("$INCLUDE pipe", "part:1: cannot include"),
        ("$INCLUDE part", "part:1: $INCLUDE loops"),
        ("$INCLUDE huge", "part:1: the expanded zone is larger"),
        pytest.param("$INCLUDE empty\n" * MAX_INCLUDES, "more than 1,000", id="many"),
    ],
)
async def test_errors_name_the_original_file_and_line(
    run: Run, tmp_path: Path, command: tuple[str, ...], part: str, error: str
) -> None:
    """Includes are bounded, and confined to the zone file's directory."""
    zones = tmp_path / "zones"
    zone = f"{HEAD}$INCLUDE part\nlast A 192.0.2.1\n"
    write(zones, {"example.com": zone, "part": part, "empty": "", "huge": "", "../outside": ""})
    (zones / "link").symlink_to("../outside")
    os.mkfifo(zones / "pipe")
    os.truncate(zones / "huge", MAX_ZONE_FILE_BYTES)
    code, _, err = await run("zones", *command, str(zones / "example.com"))
    assert code == 1
    assert error in " ".join(err.split())
