"""`smartgw zones` and `smartgw debug dig` against the real API."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from smartgw.features.dns.cli.zones import ZoneFile
from smartgw.settings.sections.rate_limits import RateLimitsConfig
from smartgw_dns.zones.master import MAX_ZONE_FILE_BYTES
from tests.support.api.fakes import FakeGateway

Run = Callable[..., Any]

FILE = """\
$ORIGIN example.com.
$TTL 300
@ 3600 IN SOA ns1 hostmaster 7 7200 900 1209600 300
@ IN NS ns1
ns1 A 192.0.2.53
* A 192.0.2.1
"""


async def test_a_zone_is_created_edited_shown_and_deleted(run: Run) -> None:
    """`smartgw zones` reads and writes zones."""
    code, out, _ = await run("zones")
    assert (code, out) == (
        0,
        "No zones. To create one, run: smartgw zones create ZONE --nameserver NAME\n",
    )
    code, out, _ = await run("zones", "create", "example.com", "-n", "ns1.example.net")
    assert code == 0
    assert out.startswith("example.com. is at serial ")
    assert "  + example.com. 3600 NS ns1.example.net.\n" in out
    assert "REFUSED" not in out
    code, out, _ = await run("zones", "set", "example.com", "*", "A", "192.0.2.1", "192.0.2.2")
    assert code == 0
    assert out.splitlines()[1:] == [
        "  - NXDOMAIN",
        "  + *.example.com. 300 A 192.0.2.1",
        "  + *.example.com. 300 A 192.0.2.2",
    ]
    set_args = ("zones", "set", "example.com", "a.www", "TXT", '"v=DKIM1; p=x"', "--ttl", "60")
    code, dry, _ = await run(*set_args, "--dry-run")
    assert "example.com. would be at serial" in dry
    code, out, _ = await run(*set_args)
    assert dry.splitlines()[1:] == out.splitlines()[1:]
    assert "other answers that change:" in out
    assert "  www.example.com. A is no longer answered by *.example.com.\n" in out
    assert "is unchanged: serial" in (await run(*set_args))[1]
    code, out, _ = await run("zones", "show", "example.com", "--type", "TXT")
    assert out == 'a.www.example.com.  60  TXT  "v=DKIM1; p=x"\n'
    code, out, _ = await run("zones", "show", "example.com", "--name", "nothing")
    assert out == "no such records\n"
    assert (await run("zones", "delete", "example.com", "a.www", "TXT"))[0] == 0
    assert (await run("zones", "list"))[1].splitlines()[1].split()[:1] == ["example.com."]
    for ambiguous in ((), ("www",), ("*", "A", "--all")):
        code, _, err = await run("zones", "delete", "example.com", *ambiguous)
        assert code == 1
        assert "--all" in err
    code, out, _ = await run("zones", "delete", "example.com", "--all")
    assert out.startswith("example.com. is deleted\n")
    code, _, err = await run("zones", "show", "example.com")
    assert (code, err) == (
        1,
        "smartgw zones: zone example.com. does not exist; see: smartgw zones list\n",
    )


async def test_files_are_imported_compared_and_exported(run: Run, tmp_path: Path) -> None:
    """Errors in master files are reported with their line number."""
    path = tmp_path / "file.zone"
    path.write_text(FILE)
    code, out, _ = await run("zones", "import", str(path))
    assert (code, out.splitlines()[0]) == (0, "example.com. is at serial 7, 4 records")
    _, text, _ = await run("zones", "export", "example.com")
    assert "* 300 IN A 192.0.2.1\n" in text
    out_path = tmp_path / "out"
    assert (await run("zones", "export", "example.com", "-o", str(out_path)))[0] == 0
    assert out_path.read_text() == text
    path.write_text(FILE + "www A 192.0.2.9\n")
    code, out, _ = await run("zones", "diff", "example.com", str(path))
    soa = "example.com. 3600 SOA ns1.example.com. hostmaster.example.com."
    # Long output continues on the next line.
    assert (code, out.splitlines()) == (
        0,
        [
            "example.com. would be at serial 8, 5 records",
            f"  - {soa} 7 7200 900 1209600 300",
            f"  + {soa} 8 7200 900 1209600 300",
            "  - www.example.com. 300 A 192.0.2.1",
            "  + www.example.com. 300 A 192.0.2.9",
            "other answers that change:",
            "  *.www.example.com. A is no longer answered by *.example.com.",
            "  - *.www.example.com. 300 A 192.0.2.1",
            "  + NXDOMAIN",
        ],
    )
    path.write_text(FILE + "www A nonsense\n")
    code, _, err = await run("zones", "import", str(path))
    assert code == 1
    assert err.startswith(f"{path}:7: ")
    code, _, err = await run("zones", "import", str(tmp_path / "none"))
    assert (code, err) == (1, f"{tmp_path}/none: No such file or directory\n")


async def test_a_full_name_without_its_dot_is_refused(run: Run) -> None:
    code, _, err = await run("zones", "set", "example.org", "WWW.example.org", "A", "192.0.2.7")
    assert (code, "write WWW.example.org. or" in err) == (1, True)


async def test_an_import_warns_about_a_providers_name_servers(run: Run, tmp_path: Path) -> None:
    """The suggested command works verbatim."""
    path = tmp_path / "export.txt"
    path.write_text("example.org. 60 SOA ns root 7 2 3 4 5\n@ NS amos.ns.cloudflare.com.\n")
    code, out, _ = await run("zones", "import", str(path))
    assert (code, out.splitlines()[0]) == (0, "example.org. is at serial 7, 2 records")
    advice_lines = [" ".join(part.split()) for part in out.split("advice: ")]
    (advice,) = [line for line in advice_lines if "DNS provider" in line]
    command = advice.partition("smartgw ")[2].replace("NAME", "ns1.example.net")
    assert (await run(*command.split()))[0] == 0
    code, out, _ = await run("zones", "show", "example.org", "--type", "NS")
    assert out.split()[-1] == "ns1.example.net."
    assert len(out.splitlines()) == 1


async def test_a_txt_value_with_spaces_is_one_string(run: Run) -> None:
    """A TXT value is not split at spaces, since readers concatenate (RFC 7208 3.3)."""
    await run("zones", "create", "example.org", "--nameserver", "ns1.example.net.")
    for text in ("v=spf1 include:_spf.example.net ~all", "x" * 300):
        assert (await run("zones", "set", "example.org", "@", "TXT", text))[0] == 0
        _, out, _ = await run("zones", "show", "example.org", "--type", "TXT", "--json")
        (stored,) = json.loads(out)["rrsets"][0]["rdata"]
        assert stored.replace('" "', "") == f'"{text}"'
        assert ('" "' in stored) == (len(text) > 255)
    code, _, err = await run("zones", "set", "example.org", "_dmarc", "TXT", "v=DMARC1; p=none")
    assert code == 1
    assert "put the string in quotes" in err


async def test_a_folder_of_zones_is_imported(run: Run, tmp_path: Path) -> None:
    """Rejected files are reported, and the other zones are created."""
    folder = tmp_path / "zones"
    folder.mkdir()
    for number in range(5):
        (folder / f"z{number}.test.zone").write_text("@ SOA ns. root. 1 2 3 4 5\n@ NS ns.\n")
    (folder / "broken.test").write_text("@ SOA\n")
    code, out, err = await run("zones", "import", str(folder))
    assert (code, out) == (1, "Imported 5 zones with 10 records, 1 rejected\n")
    assert f"{folder}/broken.test:1: " in err
    code, out, _ = await run("zones", "--json")
    assert [zone["zone"] for zone in json.loads(out)["zones"]] == [f"z{n}.test." for n in range(5)]
    code, out, _ = await run("zones", "import", str(folder / "z1.test.zone"), "--zone", "x.test")
    assert out.startswith("x.test. is at serial 1, 2 records\n")


async def test_a_failed_import_names_the_file(
    run: Run, gateway: FakeGateway, tmp_path: Path
) -> None:
    """The error says which file failed and how far the import got."""
    folder = tmp_path / "zones"
    folder.mkdir()
    for name in ("a.test", "b.test", "c.test"):
        (folder / name).write_text("@ SOA ns. root. 1 2 3 4 5\n@ NS ns.\n")
    with (folder / "b.test").open("ab") as large:
        large.truncate(MAX_ZONE_FILE_BYTES + 1)
    code, out, err = await run("zones", "import", str(folder))
    assert (code, out) == (1, "Imported 2 zones with 4 records, 1 rejected\n")
    assert f"{folder}/b.test: " in err
    gateway.dns.zones.known = False
    code, _, err = await run("zones", "import", str(folder))
    assert code == 1
    assert f"{folder}/a.test: DNS zones are not loaded yet" in err
    assert "(0 of 3 imported)" in err


@pytest.mark.parametrize(
    "gateway", [RateLimitsConfig(service_requests=3, window=1)], ids=["few"], indirect=True
)
async def test_an_import_respects_the_service_rate_limit(
    run: Run, gateway: FakeGateway, tmp_path: Path
) -> None:
    """A bulk import waits when it is rate limited and skips no zone."""
    folder = tmp_path / "zones"
    folder.mkdir()
    for number in range(6):
        (folder / f"z{number}.test.zone").write_text("@ SOA ns. root. 1 2 3 4 5\n@ NS ns.\n")
    code, out, _ = await run("zones", "import", str(folder))
    assert (code, out) == (0, "Imported 6 zones with 12 records, 0 rejected\n")


@pytest.mark.parametrize(
    ("name", "text", "zone"),
    [
        ("example.com.zone", "", "example.com"),
        ("db.example.com", "@ SOA ns. root. 1 2 3 4 5\n$ORIGIN sub.example.com.\n", "example.com"),
        ("x", "; a comment\n$TTL 5\n$origin Example.com.\n@ SOA\n", "Example.com."),
        ("example.com", "\n", "example.com"),
        ("a.db", "", "a"),
        # The format that named-compilezone writes.
        (
            "db.x",
            "$ORIGIN .\n$TTL 5\nExample.com IN SOA ns. root. (\n 1 2 3 4 5)\n",
            "Example.com.",
        ),
        ("dump.txt", "example.com. 5 IN SOA ns. root. 1 2 3 4 5\n", "example.com."),
        ("x", "$ORIGIN com.\nexample 5 SOA ns root 1 2 3 4 5\n", "example.com."),
        ("x", "\ufeff$ORIGIN example.com.\n@ 5 SOA ns root 1 2 3 4 5\n", "example.com."),
        ("example.com", "$ORIGIN sub\n@ 5 SOA ns. root. 1 2 3 4 5\n", "sub"),
    ],
)
def test_the_zone_name_is_inferred_from_the_file(
    tmp_path: Path, name: str, text: str, zone: str
) -> None:
    """The name comes from the leading SOA, then $ORIGIN, then the file name."""
    (path := tmp_path / name).write_text(text)
    assert ZoneFile(path).zone == zone


@pytest.mark.parametrize(
    "words",
    [
        ("create", "", "-n", "ns1.example.com."),
        ("create", "example.com", "-n", ""),
        ("delete", ""),
        ("set", "", "@", "A", "192.0.2.1"),
        ("show", "example.com", "--name", ""),
    ],
)
async def test_an_empty_name_is_not_the_root(run: Run, words: tuple[str, ...]) -> None:
    """An empty argument from a script is not interpreted as the root zone."""
    code, out, err = await run("zones", *words)
    assert (code, out) == (1, "")
    assert "a name is empty" in err


async def test_the_app_wildcard_is_set(run: Run) -> None:
    """A single command sets the wildcard."""
    code, out, _ = await run("zones", "wildcard", "192.0.2.10", "2001:db8::10")
    assert code == 0
    assert "  + *.smart-app.test. 300 A 192.0.2.10\n" in out
    code, out, _ = await run("zones", "wildcard", "192.0.2.10", "2001:db8::10", "--json")
    assert json.loads(out)["zones"][0]["changed"] is False


async def test_a_new_wildcard_zone_names_its_delegation_as_the_next_step(run: Run) -> None:
    _, out, _ = await run("zones", "wildcard", "192.0.2.10", "--dry-run")
    assert "Next step" not in out
    _, out, _ = await run("zones", "wildcard", "192.0.2.10")
    step = out.partition("Next step: delegate smart-app.test. ")[2]
    assert "set-address --port dns=53" in step
    assert step.endswith(
        "  smart-app.test. 3600 NS ns.smart-app.test.\n  ns.smart-app.test. 300 A 192.0.2.10\n"
    )
    _, out, _ = await run("zones", "wildcard", "192.0.2.11")
    assert "Next step" not in out


async def test_dig_queries_as_a_session(run: Run) -> None:
    """`smartgw debug dig` queries a gateway as a session and shows the remaining quota."""
    await run("zones", "wildcard", "192.0.2.10")
    code, out, _ = await run("debug", "dig", "shop.smart-app.test", token="session")
    assert (code, out) == (
        0,
        ";; status: NOERROR, flags: aa rd\n"
        ";shop.smart-app.test. A\n"
        "\n"
        ";; ANSWER\n"
        "shop.smart-app.test. 300 A 192.0.2.10\n"
        "\n"
        ";; AUTHORITY\n"
        "smart-app.test. 3600 NS ns.smart-app.test.\n"
        "\n"
        ";; ADDITIONAL\n"
        "ns.smart-app.test. 300 A 192.0.2.10\n"
        "\n"
        ";; 599 of 600 queries left for this address\n"
        ";; 119 of 120 queries left for this session\n"
        ";; 9999 of 10000 queries left in the daily quota\n",
    )
    code, out, _ = await run("debug", "dig", "elsewhere.test", "TYPE65280", token="session")
    assert out.startswith(";; status: REFUSED, flags: rd\n;elsewhere.test. TYPE65280\n")
    code, out, _ = await run("debug", "dig", "x.smart-app.test", "MX", "--json", token="session")
    assert json.loads(out)["Authority"][0]["type"] == 6
    code, _, err = await run("debug", "dig", "a..b", token="session")
    assert code == 1
    assert "is not a name" in err


async def test_usage_errors_are_reported(run: Run) -> None:
    """The exit code is 1 for a rejection or failure and 2 for a usage error."""
    assert (await run("zones", "set", "example.com"))[0] == 2
    code, _, err = await run("zones", "delete", "example.com", "www")
    assert (code, err) == (
        1,
        (
            "smartgw zones: specify either a name and a record type, or --all to delete the whole "
            "zone, which cannot be undone\n"
        ),
    )
    code, _, err = await run("zones", "set", "example.com", "www", "A", "::1")
    assert code == 1
    assert err.startswith("smartgw zones: /rdata/0: '::1' is invalid A rdata: ")
    code, _, err = await run("zones", "set", "example.com", "www", "A", "192.0.2.1")
    assert (code, err) == (
        1,
        "smartgw zones: zone example.com. does not exist; see: smartgw zones list\n",
    )
