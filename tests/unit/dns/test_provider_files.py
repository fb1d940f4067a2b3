"""Tests importing zone files exported by major DNS providers.

tests/data/dns/providers has a sample of each export format and its expected zone. Rejected
files are corrected as the error message suggests and then imported again.
"""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.zones import master, provider_files
from smartgw_dns.zones.edits import difference
from smartgw_dns.zones.lint import Advice, lint
from smartgw_dns.zones.master import MasterRefused
from smartgw_dns.zones.zone import Zone
from tests.support.dns.zones import wire, zones
from tests.support.paths import DATA_DIR

FOLDER = DATA_DIR / "dns/providers"
ORIGIN = wire("example.org.")
HEAD = "$ORIGIN example.org.\n@ 60 SOA ns root 1 2 3 4 5\n@ 60 NS ns\n"
EXISTING_ZONE = master.read(HEAD)
ADDRESSES = (
    "A and AAAA records with the addresses that `dig {0}.example.org A {0}.example.org AAAA`"
)
CORRECTIONS = {
    "azure-alias": [(16, ADDRESSES.format("shop"), "shop 60 IN A 192.0.2.10")],
    "cloudflare-2017": [
        (15, "replace it with your name server", "example.org. 300 IN NS ns1.example.net.")
    ],
    "cloudflare-flattened": [(13, "`dig example.org A", "example.org. 300 IN A 192.0.2.10")],
    "godaddy-parked": [(16, "`dig example.org A`", "@ 600 IN A 192.0.2.10")],
    "openprovider": [
        (7, 'write "v=DMARC1; p=none"', '_dmarc 10800 IN TXT "v=DMARC1; p=none"'),
        (8, 'write "two words"', 'note 10800 IN TXT "two words"'),
        (9, "write mail.example.com.", "@ 3600 IN MX 20 mail.example.com."),
    ],
    "redirect": [(8, "delete this line", "")],
    "route53-cli53": [(7, ADDRESSES.format("api"), "api 60 IN A 192.0.2.10")],
    "vercel": [(20, "`dig example.org A", "@ IN A 192.0.2.10")],
}
"""For each rejected file: the line number, the expected error and the corrected line."""


def read(text: str) -> Zone:
    """Read a file of the zone `example.org.`."""
    return provider_files.read(text, ORIGIN)


def import_error(text: str) -> MasterRefused:
    """Return the error raised when importing the text."""
    with pytest.raises(MasterRefused) as caught:
        read(text)
    return caught.value


@pytest.mark.parametrize("name", sorted(path.stem for path in FOLDER.glob("*.txt")))
def test_the_files_of_large_providers(name: str) -> None:
    """Each file imports correctly or is rejected with a fix that works."""
    lines = (FOLDER / f"{name}.txt").read_text().split("\n")
    for line, message, written in CORRECTIONS.get(name, ()):
        error = import_error("\n".join(lines))
        assert error.line == line
        assert message in str(error)
        lines[line - 1] = written
    zone = provider_files.read(
        "\n".join(lines), ORIGIN, EXISTING_ZONE if "records" in name else None
    )
    assert "".join(master.write(zone)).splitlines() == (
        (FOLDER / f"{name}.zone").read_text().splitlines()
    )


@pytest.mark.parametrize("name", sorted(path.stem for path in FOLDER.glob("*.txt")))
def test_origin_is_detected_from_the_file(name: str) -> None:
    """The SOA determines the origin, wherever it appears."""
    apex = provider_files.apex_of((FOLDER / f"{name}.txt").read_text())
    has_no_origin = name in ("cloudflare-records", "microsoft-dns", "ovh")
    assert (apex or "").lower() == ("" if has_no_origin else "example.org.")


@pytest.mark.parametrize(
    ("text", "apex"),
    [
        (".\t86400\tIN\tSOA\ta. b. 1 2 3 4 5\n.\t5\tIN\tNS\ta.\n", "."),
        ("$ORIGIN .\n@ SOA a. b. 1 2 3 4 5\n", "."),
        ("sub SOA a. b. 1 2 3 4 5\n", None),
        ("$ORIGIN com.\nwww.example SOA a. b. 1 2 3 4 5\n", "www.example.com."),
        ("$ORIGIN example.com\n@ SOA a. b. 1 2 3 4 5\n", "example.com."),
        ('x TXT "an SOA record"\n', None),
        ("; example.com. SOA a. b. 1 2 3 4 5\n", None),
    ],
)
def test_the_owner_of_an_soa(text: str, apex: str | None) -> None:
    """Only a root zone file is detected as the root."""
    assert provider_files.apex_of(text) == apex


@pytest.mark.parametrize(
    ("record", "written"),
    [
        # Names that end with the origin but have no trailing dot.
        ("www.example.org A 192.0.2.1", "www 60 IN A 192.0.2.1"),
        ("a CNAME example.org", "a 60 IN CNAME example.org."),
        ("a MX 1 Mail.Example.Org", "a 60 IN MX 1 Mail.Example.Org."),
        ("a CNAME myexample.org.b", "a 60 IN CNAME myexample.org.b.example.org."),
        # Names within the zone.
        ("a CNAME b.c", "a 60 IN CNAME b.c.example.org."),
        ("a CNAME eu\neu A 192.0.2.1", "a 60 IN CNAME eu.example.org."),
        ("a CNAME b.eu\nb.eu A 192.0.2.1", "a 60 IN CNAME b.eu.example.org."),
        ("a CNAME b.eu\n*.eu A 192.0.2.1", "a 60 IN CNAME b.eu.example.org."),
        ("a CNAME b.eu\neu NS ns.example.net.", "a 60 IN CNAME b.eu.example.org."),
        ("a TXT one.com", 'a 60 IN TXT "one.com"'),
        # TXT records.
        ("a TXT v=spf1 mx  -all", 'a 60 IN TXT "v=spf1 mx -all"'),
        ('a TXT "one" two', 'a 60 IN TXT "one" "two"'),
        ("a TXT token ; a comment", 'a 60 IN TXT "token"'),
        ("a TXT key=value ; a comment", 'a 60 IN TXT "key=value"'),
        (r"a TXT v=DMARC1\;\ p=none", 'a 60 IN TXT "v=DMARC1; p=none"'),
        (f"a TXT {'x' * 255} y", f'a 60 IN TXT "{"x" * 255}" "y"'),
        (f'a TXT "{"x" * 300}"', f'a 60 IN TXT "{"x" * 255}" "{"x" * 45}"'),
        (r"a TXT \# 2 0161", 'a 60 IN TXT "a"'),
    ],
)
def test_record_is_parsed_as_intended(record: str, written: str) -> None:
    """Trailing dots and TXT quotes are optional."""
    assert written in "".join(master.write(read(f"{HEAD}$TTL 60\n{record}\n"))).splitlines()


@pytest.mark.parametrize(
    ("records", "line", "message"),
    [
        ("a CNAME b.example.net", 5, "b.example.net.example.org., which does not exist: write"),
        ("* A 192.0.2.1\na CNAME b.example.net", 6, "write b.example.net. or"),
        ("a CNAME x.com\n\nb MX 1 y.eu\nc CNAME x.com", 5, "; also check line 7, 8"),
        ("a ALIAS x.example.net.", 5, "ALIAS is a provider-specific record type"),
        ("a URL https://example.net/", 5, "URL is a provider-specific service"),
        ("a TXT k=rsa; p=abc", 5, 'write "k=rsa; p=abc"'),
        ("a TXT one two", 5, 'write "one two"'),
        (f"a TXT {'x ' * 9_000}", 5, "x ..."),
        ("a NONSENSE x", 5, "there is no record type 'NONSENSE'"),
        ("a AAAA here", 5, "`dig a.example.org AAAA`"),
    ],
)
def test_ambiguous_record_is_rejected(records: str, line: int, message: str) -> None:
    """The error gives the line number and the correction."""
    error = import_error(f"{HEAD}$TTL 60\n{records}\n")
    assert error.line == line
    assert message in str(error)
    assert len(str(error)) < 1_200


def test_a_file_without_soa_or_servers_keeps_those_of_the_zone() -> None:
    """A records-only export can be imported into an existing zone."""
    message = str(import_error("a 60 A 192.0.2.1\n"))
    assert (
        "smartgw zones create example.org --nameserver NAME, then import the file again" in message
    )
    for head in HEAD.splitlines()[:2], HEAD.splitlines()[:1]:
        text = "\n".join([*head, "a 60 A 192.0.2.1", ""])
        imported = provider_files.read(text, ORIGIN, EXISTING_ZONE)
        assert [change.owner for change in difference(EXISTING_ZONE, imported)] == [
            wire("a.example.org.")
        ]


def test_provider_name_servers_produce_a_warning() -> None:
    """Provider name servers produce a warning."""
    zone = read((FOLDER / "cloudflare.txt").read_text())
    found = next(lint(zone))
    assert found.advice is Advice.PROVIDER
    assert found.message.endswith("smartgw zones set-nameservers example.org --nameserver NAME")
    assert all(warning.advice is not Advice.PROVIDER for warning in lint(EXISTING_ZONE))


@given(zones())
def test_own_export_imports_unchanged(zone: Zone) -> None:
    """Provider heuristics do not affect plain RFC 1035 files."""
    text = "".join(master.write(zone))
    assert difference(zone, provider_files.read(text, zone.origin)) == ()


def test_name_repeating_the_origin_survives_an_export() -> None:
    """A name that repeats the origin survives an export and import."""
    zone = read(
        f"{HEAD}$TTL 1\na.example.org.example.org. A 192.0.2.1\nexample.org.example.org. AAAA ::\n"
    )
    assert difference(zone, read("".join(master.write(zone)))) == ()


@given(st.text(st.sampled_from('a.@*\\"();$ \n\t19:#=v') | st.characters(), max_size=60))
def test_arbitrary_text_is_imported_or_rejected(text: str) -> None:
    """Arbitrary text is imported or rejected."""
    with contextlib.suppress(MasterRefused):
        assert read(HEAD + text).records >= 2
