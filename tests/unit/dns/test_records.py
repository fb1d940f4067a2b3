"""Tests strict parsing of individual records."""

import pytest

from smartgw_dns.zones.edits import edit
from smartgw_dns.zones.records import RecordRefused, absolute, distinct, read_name, read_rrset
from tests.support.dns.zones import wire, zone


@pytest.mark.parametrize(
    ("name", "rdtype", "ttl", "rdata", "field"),
    [
        ("a.z.\n*. IN NS evil.", "A", 1, "192.0.2.1", "name"),
        ("a b.z.", "A", 1, "192.0.2.1", "name"),
        ("a.z", "A", 1, "192.0.2.1", "name"),
        ("\u00fc.z.", "A", 1, "192.0.2.1", "name"),
        (f"{'a.' * 130}z.", "A", 1, "192.0.2.1", "name"),
        ("a.z.", "AXFR", 1, "x", "type"),
        ("a.z.", "TYPE65536", 1, "x", "type"),
        ("a.z.", "A", 1, "192.0.2.1\nb.z. A 192.0.2.2", "rdata"),
        ("a.z.", "A", 1, "", "rdata"),
        ("a.z.", "MX", 1, "10 mail", "rdata"),
        ("a.z.", "TXT", 1, "v=DKIM1; p=abc", "rdata"),
        ("a.z.", "TXT", 1, " ", "rdata"),
        ("a.z.", "TXT", 1, " ".join(['"' + "a" * 255 + '"'] * 257), "rdata"),
        ("a.z.", "CNAME", 1, "A.Z.", "rdata"),
        ("a.z.", "DNAME", 1, "b.a.z.", "rdata"),
    ],
)
def test_error_names_the_invalid_field(
    name: str, rdtype: str, ttl: int, rdata: str, field: str
) -> None:
    """An invalid record is rejected, naming the offending field."""
    with pytest.raises(RecordRefused) as refused:
        read_rrset(name, rdtype, ttl, [rdata])
    assert refused.value.field == field
    assert len(str(refused.value)) < 700


@pytest.mark.parametrize(
    ("text", "strings"),
    [
        ("v=spf1 include:_spf.example.net ~all", [b"v=spf1 include:_spf.example.net ~all"]),
        ("two  blanks", [b"two  blanks"]),
        ("one", [b"one"]),
        (r"a\ b\\c\"d\" \; \195\188", [b'a b\\c"d" ; \xc3\xbc']),
        ("münchen", ["münchen".encode()]),
        ('"v=spf1 -all"', [b"v=spf1 -all"]),
        ('"one" "two"', [b"one", b"two"]),
        ('one "two"', [b"one", b"two"]),
        ('""', [b""]),
        (r"\# 3 026162", [b"ab"]),
        ("x" * 256, [b"x" * 255, b"x"]),
        (f'"{"x" * 700}"', [b"x" * 255, b"x" * 255, b"x" * 190]),
        (f'"{"x" * 255}" "{"y" * 300}"', [b"x" * 255, b"y" * 255, b"y" * 45]),
    ],
)
@pytest.mark.parametrize("rdtype", ["TXT", "SPF"])
def test_txt_value_is_stored_verbatim(rdtype: str, text: str, strings: list[bytes]) -> None:
    """Unquoted text keeps its spaces, and long text is split into strings (RFC 7208 3.3)."""
    change = read_rrset("a.z.", rdtype, 1, [text])
    assert change.rrset is not None
    assert change.rrset.rdatas == (b"".join(bytes((len(string),)) + string for string in strings),)


def test_a_name_may_have_any_octet_as_an_escape() -> None:
    """Escaped labels are also accepted in input."""
    assert read_name(r"a\.b\032\000\@.z.") == b"\x06a.b \0@\x01z\0"


@pytest.mark.parametrize(
    ("text", "name"),
    [("a.z", "a.z."), ("a.z.", "a.z."), (".", "."), (r"a\.", r"a\.."), (r"a\\.", r"a\\.")],
)
def test_trailing_dot_is_optional(text: str, name: str) -> None:
    """A name is absolute with or without an unescaped trailing dot."""
    assert absolute(text) == name
    assert read_name(absolute(text)) == wire(name)


def test_non_ascii_names_must_be_a_labels() -> None:
    """The error suggests the correct form."""
    with pytest.raises(RecordRefused, match="xn--"):
        read_name("b\u00fccher.z.")


def test_duplicate_record_is_ignored() -> None:
    """Resending a record changes nothing, even if it is spelled differently."""
    change = read_rrset("a.z.", "AAAA", 300, ["2001:db8::1", "2001:DB8:0::1"])
    before = zone("a AAAA 2001:db8::1\n")
    assert edit(before, [change]) is before


def test_distinct_keeps_the_first_duplicate() -> None:
    """Records that differ only in the case of a name are duplicates."""
    names = [wire("A.z."), wire("a.Z."), wire("b.z.")]
    assert distinct(2, names) == (wire("A.z."), wire("b.z."))
