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
