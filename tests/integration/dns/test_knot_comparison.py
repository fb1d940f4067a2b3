"""Compares answers to dig and kdig with Knot's."""

import pytest

from tests.support.dns.knot_comparison import (
    EXPECTED_DIFFERENCES,
    commands,
    compare,
    parse_tool_output,
)
from tests.support.dns.servers import find_daemon
from tests.support.paths import REPO

DNS_DOCS = REPO / "docs/internals/dns-server.md"


@pytest.mark.needs("dig", "kdig")
def test_answers_match_knot() -> None:
    """Answers match Knot's, except for exactly the documented differences."""
    find_daemon("knotd")
    unexpected, labels = compare()
    assert unexpected == []
    assert labels == {difference.label for difference in EXPECTED_DIFFERENCES}


def test_the_commands_cover_all_options() -> None:
    """Every tool option that affects an authoritative server is exercised."""
    words = {word.partition("=")[0] for line in commands() for word in line}
    assert {
        *("+tcp", "+edns", "+bufsize", "+cookie", "+nsid", "+subnet", "+padding", "+keepopen"),
        *("+keepalive", "+norec", "+cd", "+ad", "+ednsflags", "+zflag", "+dnssec", "+expire"),
        *("+opcode", "+header-only", "AXFR", "IXFR", "ANY", "CH", "TYPE65280", "-y", "-b", "-x"),
    } <= words


def test_dig_and_kdig_output_parse_identically() -> None:
    """Both tools' output for the same answer parses to the same result."""
    (dig_answer,) = parse_tool_output(
        ";; ->>HEADER<<- opcode: QUERY, status: NOERROR, id: 17\n"
        ";; flags: qr aa; QUERY: 1, ANSWER: 1, AUTHORITY: 0, ADDITIONAL: 0\n\n"
        ";; QUESTION SECTION:\n;z.\t\t\tIN\tA\n\n;; ANSWER SECTION:\nz.\t300\tIN\tA\t192.0.2.1\n\n"
        ";; Query time: 0 msec\n"
    )
    (kdig_answer,) = parse_tool_output(
        ";; ->>HEADER<<- opcode: QUERY; status: NOERROR; id: 4\n"
        ";; Flags: qr aa; QUERY: 1; ANSWER: 1; AUTHORITY: 0; ADDITIONAL: 0\n\n"
        ";; QUESTION SECTION:\n;; z.  \t\tIN\tA\n\n;; ANSWER SECTION:\nz.  300 IN A  192.0.2.1\n\n"
        ";; Received 33 B\n"
    )
    assert dig_answer == kdig_answer
    assert dig_answer["answer"] == {"z. 300 IN A 192.0.2.1"}


def test_intentional_differences_are_documented() -> None:
    """The docs list every allowed difference with its reason."""
    text = DNS_DOCS.read_text()
    for difference in EXPECTED_DIFFERENCES:
        assert f"| {difference.label} |" in text
