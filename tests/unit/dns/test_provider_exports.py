"""Zone files as DNS providers export them and as people edit them."""

import pytest

from smartgw_dns.zones import master
from smartgw_dns.zones.master import MasterRefused
from smartgw_dns.zones.records import RecordRefused, read_name, read_rdata

ORIGIN = read_name("example.org.")
HEAD = "$TTL 300\n@ SOA ns.example.com. ops.example.com. 1 2h 15m 2w 5m\n@ NS ns.example.com.\n"


def exported(lines):
    return "".join(master.write(master.read(HEAD + lines, ORIGIN)))


def errors(text):
    with pytest.raises(MasterRefused) as caught:
        master.read(text, ORIGIN)
    return str(caught.value).split("\n")


def test_an_at_sign_at_the_end_of_a_name_is_the_origin():
    record = " SRV 100 1 443 sip.example.net.\n"
    assert exported("_sip._tls.@" + record) == exported("_sip._tls" + record)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("@ MX 0 example-org.mx.microsoft\n* A 192.0.2.1", "no trailing dot"),
        ("@ MX 0 mx.example.email\n* A 192.0.2.1", "no trailing dot"),
        ('@ TXT "v=spf1 mx -all" # mail', "comments begin with ;"),
        ('@ TXT "v=spf1 mx -all" //mail', "comments begin with ;"),
        ("@ A 192.0.2.1 # web", "comments begin with ;"),
        ("#old A 192.0.2.1", "comments begin with ;"),
        ("# the web servers", "comments begin with ;"),
        ("@ TXT \u201csite-verification=abc\u201d", "curly quotes"),
        ("@ RP ops@example.org. .", "has an @"),
    ],
)
def test_a_line_that_would_mean_something_else_is_refused(line, message):
    (error,) = errors(f"{HEAD}{line}\nwww A 192.0.2.1\n")
    assert error.startswith("line 4: ")
    assert message in error


def test_curly_quotes_are_refused_in_a_single_record_too():
    with pytest.raises(RecordRefused, match="curly quotes"):
        read_rdata(16, "\u201csite-verification=abc\u201d")


def test_names_and_texts_that_only_look_like_mistakes_are_kept():
    lines = '\\035a TXT "#1" "a@b"\nmail.prod A 192.0.2.1\n@ MX 0 mail.prod\n'
    text = exported(lines)
    assert '\\035a 300 IN TXT "#1" "a@b"' in text
    assert "".join(master.write(master.read(text))) == text


def test_all_errors_of_an_export_are_reported_at_once():
    text = """;;
;; Domain:     example.org.
example.org 3600 IN SOA ns.example.com. dns.example.com. 1 10000 2400 604800 3600
example.org. 86400 IN NS ns.example.com.
example.org. 1 IN A 192.0.2.1 ; cf_tags=cf-proxied:true
bad.example.org. 300 IN A ( 192.0.2.256
    )
short.example.org. 300 IN MX
good.example.org. 300 IN A 192.0.2.2
mx.example.org. 300 IN MX 0 mx.example.net
alias.example.org. 300 IN ALIAS example.net."""
    found = errors(text)
    assert [int(error.split()[1].rstrip(":")) for error in found] == [3, 5, 5, 6, 8, 10, 11]


def test_the_number_of_reported_errors_is_bounded():
    found = errors(HEAD + "www A x\n" * 5000)
    assert (len(found), found[-1]) == (101, "the check stopped at line 103")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("@ CAA 0 issue \u201cletsencrypt.org\u201d", "curly quotes"),
        ("@ TXT 'site-verification=abc'", "single quotes"),
        ("go CNAME https://www.example.com/", "is a URL"),
        ("@ MX 0 192.0.2.1", "is an address"),
        ('@ TXT "v=spf1 -all"\u00a0', "non-breaking spaces"),
        ("@ A Parked", "expected an IPv4 address"),
        ("$GENERATE 1-500 a$ CNAME b.example.com", "no trailing dot"),
        ("$GENERATE 1-500 a$.example.org A 192.0.2.1", "no trailing dot"),
        ("m\u00fcller A 192.0.2.1\n  AAAA ::1", "not ASCII"),
        ("#old A 192.0.2.1\n  AAAA ::1", "comments begin with ;"),
        ("$ORIGIN m\u00fcller.example.org.\n@ CNAME example.com.", "not ASCII"),
        (") a A 192.0.2.1", "malformed"),
    ],
)
def test_one_mistake_is_one_error(line, message):
    (error,) = errors(f"{HEAD}shop CNAME example.com.\n{line}\nwww A 192.0.2.1\n")
    assert error.startswith("line 5: ")
    assert message in error


def test_an_invalid_default_ttl_is_one_error():
    assert errors("$TTL 1x\n@ NS ns.example.com.\n@ SOA . . 1 1 1 1 1\n") == [
        "line 1: unknown unit 'x'"
    ]


def test_a_missing_soa_is_reported_with_the_other_errors():
    bad_address, missing = errors("@ 300 A Parked\n")
    assert bad_address.startswith("line 1: ")
    assert "add one to the file" in missing


def test_curly_quotes_are_refused_in_any_type_but_can_be_part_of_a_text():
    with pytest.raises(RecordRefused, match="curly quotes"):
        read_rdata(257, "0 issue \u201cletsencrypt.org\u201d")
    assert "she said" in exported('@ TXT "\u201cHi\u201d, she said"\n')


def test_a_reverse_zone_may_have_names_that_look_like_addresses():
    zone = master.read(HEAD + "1 CNAME 1.0.0.0\n", read_name("8.b.d.0.1.0.0.2.ip6.arpa."))
    assert "1.0.0.0.8.b.d.0.1.0.0.2.ip6.arpa." in "".join(master.write(zone))


def test_a_large_export_is_checked_to_its_end():
    records = (f"a{n} 1 IN A 192.0.2.1 ; cf_tags=cf-proxied:true\n" for n in range(200))
    ttl, proxy, last = errors(HEAD + "".join(records) + "www A x\n")
    assert ttl.startswith("line 4: a TTL of 1")
    assert proxy.endswith("(the first of 200 such lines)")
    assert last.startswith("line 204: ")
