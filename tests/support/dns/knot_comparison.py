"""Compares our DNS server with Knot on a wide range of `dig` and `kdig` queries.

docs/internals/dns-server.md explains the expected differences. Requires bind9-dnsutils,
knot-dnsutils and knot.
"""

import os
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from tests.support.cases.dns import SocketBackend
from tests.support.dns.servers import Knot
from tests.support.paths import DATA_DIR
from tests.support.processes.servers import find_binary

ZONE = DATA_DIR / "dns/smart-app.test.zone"
ORIGIN = "smart-app.test"
# Options are passed to the tool unchanged, and @ stands for the zone.
COMMANDS = f"""
dig @ SOA
dig @ SOA +norec
dig @ SOA +tcp
dig @ SOA -b 127.0.0.2
dig x.@ A
dig x.@ A +noedns
dig x.@ A +nocookie
dig x.@ A +edns=1
dig x.@ A +edns=1 +noednsneg
dig x.@ A +edns=255 +noednsneg +tcp
dig x.@ A +bufsize=0
dig x.@ A +bufsize=512
dig big.@ TXT +bufsize=512 +ignore
dig big.@ TXT +noedns +ignore
dig big.@ TXT +bufsize=512
dig big.@ TXT +bufsize=65535 +ignore
dig big.@ TXT +tcp
dig X.sMaRt-ApP.TeSt A
dig mAiL.sMaRt-ApP.TeSt A +noedns
dig NX.ExPlIcIt.sMaRt-ApP.TeSt A
dig x.@ A +nsid
dig x.@ A +nsid +tcp
dig x.@ A +subnet=192.0.2.0/24
dig x.@ A +subnet=0.0.0.0/0
dig x.@ A +subnet=2001:db8::/56
dig x.@ A +padding=128
dig x.@ A +padding=128 +tcp
dig x.@ A +keepalive
dig x.@ A +keepalive +tcp
dig x.@ A +keepopen +tcp @ MX +keepopen +tcp
dig x.@ A +expire
dig @ SOA +expire
dig x.@ A +dnssec
dig x.@ A +cd
dig x.@ A +cd +norec
dig x.@ A +ad
dig x.@ A +noad
dig x.@ A +aaflag
dig x.@ A +tcflag
dig x.@ A +raflag
dig x.@ A +zflag
dig x.@ A +ednsflags=0x4000
dig x.@ A +ednsflags=0xffff
dig x.@ A +coflag
dig x.@ A +ednsopt=65001:abcd
dig x.@ A +ednsopt=10:abcd +nocookie
dig x.@ A +ednsopt=10:0102030405060708090a0b0c0d0e0f +nocookie
dig x.@ A +ednsopt=8:abcd
dig x.@ A +ednsopt=11:0001 +tcp
dig x.@ A +ednsopt=15:0001
dig x.@ A +cookie=0123456789abcdef
dig x.@ A +cookie=0123456789abcdef0123456789abcdef
dig x.@ A +cookie=0123456789abcdef0123456789abcdef0123456789abcdef +tcp
dig x.@ A +header-only
dig x.@ A +header-only +nocookie
dig x.@ A +header-only +noedns
dig x.@ A +opcode=1
dig x.@ A +opcode=status
dig @ SOA +opcode=notify
dig @ SOA +opcode=update
dig x.@ A +opcode=update
dig x.@ A +opcode=6
dig x.@ A +opcode=15 +tcp
dig x.@ A +qid=0
dig @ ANY +tcp
dig @ ANY +notcp
dig @ ANY +notcp +ignore
dig x.dn.@ ANY +tcp
dig alias.@ ANY +tcp
dig nx.explicit.@ ANY +notcp
dig @ AXFR
dig x.@ AXFR
dig other.test AXFR
dig @ IXFR=1
dig @ IXFR=1 +notcp
dig @ TYPE65280
dig @ TYPE0
dig @ OPT
dig @ TSIG
dig @ TKEY
dig @ MAILB
dig @ MAILA
dig @ TYPE128
dig @ TYPE200
dig @ TYPE65535
dig @ RRSIG
dig @ DNSKEY
dig @ NSEC
dig @ NSEC3PARAM
dig @ CDS
dig @ DS
dig @ NULL
dig @ HTTPS
dig version.bind CH TXT
dig version.server CH TXT
dig id.server CH TXT
dig hostname.bind CH TXT
dig authors.bind CH TXT
dig @ CH SOA
dig @ HS SOA
dig -c ANY @ SOA
dig -c NONE @ SOA
dig -c CLASS2 @ SOA
dig . NS
dig . A
dig test A
dig example.org A
dig org SOA +tcp
dig -x 192.0.2.1
dig -x 2001:db8::1
dig a.b.sub.@ A
dig sub.@ DS
dig sub.@ NS +tcp
dig sub.@ A +dnssec
dig ns.sub.@ AAAA
dig nx.explicit.@ A
dig nx.explicit.@ A +dnssec
dig x.y.@ A
dig ent.@ A
dig b.ent.@ A
dig alias.@ A
dig loop1.@ A
dig chain0.@ A
dig cnx.@ A
dig out.@ A
dig x.dn.@ A
dig y.dn.@ A
dig dn.@ A
dig dn.@ DNAME
dig x.dn.@ CNAME
dig v\\\\.dot.@ A
dig \\\\000\\\\255.@ A
dig {"a" * 63}.@ A
dig {"a." * 60}@ A
dig -y hmac-sha256:key.:c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0 @ SOA
dig -y hmac-sha256:key.:c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0 @ SOA +tcp +noedns
dig -y hmac-sha256:key.:c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0 @ AXFR
dig @ SOA +tcp +nsid +dnssec +subnet=192.0.2.0/24 +padding=64 +keepalive +expire
kdig @ SOA
kdig @ SOA +norec
kdig @ SOA +edns
kdig @ SOA +noedns
kdig @ SOA +cookie
kdig @ SOA +cookie +badcookie
kdig @ SOA +cookie=0123456789abcdef +tcp
kdig @ SOA +edns=1
kdig @ SOA +edns=255
kdig @ SOA +bufsize=512
kdig big.@ TXT +ignore
kdig big.@ TXT
kdig big.@ TXT +bufsize=1 +ignore
kdig @ SOA +nsid
kdig @ SOA +subnet=192.0.2.0/24
kdig @ SOA +subnet=::/0
kdig @ SOA +padding=64
kdig @ SOA +padding +tcp
kdig @ SOA +alignment=128
kdig @ SOA +dnssec
kdig @ SOA +expire
kdig @ SOA +tcp
kdig @ SOA +tcp +keepopen @ MX +tcp +keepopen
kdig @ SOA +tcp +fastopen
kdig @ SOA +ednsopt=65001:abcd
kdig @ SOA +ednsopt=11 +tcp
kdig @ SOA +ednsopt=3:aa
kdig @ SOA +aaflag +tcflag +raflag +zflag +adflag +cdflag
kdig MaIl.sMaRt-ApP.TeSt A
kdig @ AXFR
kdig @ IXFR=1
kdig @ IXFR=1 +notcp
kdig @ NOTIFY=1
kdig @ ANY
kdig @ ANY +ignore
kdig @ TYPE65280
kdig @ TYPE0
kdig @ -c CH
kdig version.server -c CH -t TXT
kdig id.server -c CH -t TXT
kdig -q ""
kdig -x 192.0.2.1
kdig -y hmac-sha256:key.:c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0 @ SOA
kdig @ SOA +proxy=192.0.2.1#5300-192.0.2.2#53
"""
# Output that varies between runs or describes the tool itself.
_DROPPED = re.compile(
    r"^;; (Query time|WHEN|SERVER|From|MSG SIZE|Received|Time|global options|Got answer)|^; <<>>|^$"
)
_NORMALIZATIONS = (
    (re.compile(r"\s+"), " "),
    (re.compile(r"id: \d+"), "id"),
    (re.compile(r"COOKIE: [0-9A-Fa-f]+"), "COOKIE:"),
    (re.compile(r"(?<=127\.0\.0\.1)[@#]\d+"), ""),
    (re.compile(r"TSIG (\S+) \d+ 300 0 \d+"), r"TSIG \1"),
    (re.compile(r"reply ID \(\d+\) is different from query ID \(\d+\)"), "reply ID"),
)
_HEADER_LINE = re.compile(r"->>HEADER<<- opcode: (\w+)[,;] status: (\w+)[,;] id")
_FLAGS = re.compile(r"flags: ([a-z ]*);", re.IGNORECASE)
_SECTION = re.compile(r"^;; (\w+) (?:PSEUDO)?SECTION:$")
PARTS = ("header", "flags", "question", "answer", "authority", "additional", "edns", "tsig", "said")
# dig and kdig use different names for this section.
_PART = {"opt": "edns", "edns": "edns"}


class KnotWithCookies(Knot):
    """Knot with its default configuration plus DNS cookies, which we also support."""

    zone_options = "    global-module: mod-cookies\n"


@dataclass(frozen=True, slots=True)
class ToolOutput:
    """A DNS message as printed by a tool, or the tool's error if none arrived.

    Attributes:
        parts: Unordered lines for each of PARTS. `said` holds the tool's own remarks.
    """

    parts: dict[str, frozenset[str]]

    def __getitem__(self, part: str) -> frozenset[str]:
        return self.parts.get(part, frozenset())


@dataclass(frozen=True, slots=True)
class Difference:
    """A section in which two responses differ.

    Attributes:
        words: The command line.
        theirs, ours: The lines that appear in only one response.
        messages: Both complete responses.
    """

    words: tuple[str, ...]
    part: str
    theirs: frozenset[str]
    ours: frozenset[str]
    messages: tuple[ToolOutput, ToolOutput]


@dataclass(frozen=True, slots=True)
class ExpectedDifference:
    """An intended difference. `label` is the start of its entry in docs/internals/dns-server.md."""

    label: str
    applies: Callable[[Difference], bool]


def parse_tool_output(text: str) -> list[ToolOutput]:
    """Parse the output of dig or kdig."""
    messages: list[dict[str, set[str]]] = [{}]
    part = "said"
    for line in text.splitlines():
        if _DROPPED.search(line):
            part = "said"
            continue
        for pattern, same in _NORMALIZATIONS:
            line = pattern.sub(same, line)
        begins, flags, section = (p.search(line) for p in (_HEADER_LINE, _FLAGS, _SECTION))
        if begins:
            if "header" in messages[-1]:
                messages.append({})
            messages[-1]["header"] = {f"{begins[1]} {begins[2]}"}
        elif section:
            part = _PART.get(section[1].lower(), section[1].lower())
        elif flags and part == "said":
            messages[-1]["flags"] = set(flags[1].split())
        else:
            messages[-1].setdefault(part, set()).add(line.strip("; ").rstrip())
    return [
        ToolOutput({part: frozenset(lines) for part, lines in found.items()})
        for found in messages
        # Knot rejects a first query that lacks its cookie, so compare the response to the retry.
        if "QUERY BADCOOKIE" not in found.get("header", ())
    ]


def run_query(words: Sequence[str], port: int) -> list[ToolOutput]:
    """Run a command against a loopback port."""
    tool, *rest = words
    timeout_flags = (
        ("-r", "+tries=1", "+timeout=2") if tool == "dig" else ("+retry=0", "+timeout=2")
    )
    argv = [find_binary(tool, f"SMARTGW_TEST_{tool.upper()}"), "@127.0.0.1", "-p", str(port)]
    process = subprocess.run(
        [*argv, *timeout_flags, *rest],
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, "LC_ALL": "C"},
    )
    return parse_tool_output(process.stdout + process.stderr)


def differences(
    words: tuple[str, ...], theirs: Sequence[ToolOutput], ours: Sequence[ToolOutput]
) -> Iterator[Difference]:
    """Yield the sections in which the responses to a command differ."""
    empty_output = ToolOutput({})
    for number in range(max(len(theirs), len(ours))):
        their_output, our_output = (
            both[number] if number < len(both) else empty_output for both in (theirs, ours)
        )
        for part in PARTS:
            if their_output[part] != our_output[part]:
                yield Difference(
                    words,
                    part,
                    their_output[part] - our_output[part],
                    our_output[part] - their_output[part],
                    (their_output, our_output),
                )


def commands() -> list[tuple[str, ...]]:
    """Return the commands as argument lists."""
    lines = COMMANDS.replace("@", ORIGIN).splitlines()
    return [tuple(shlex.split(line)) for line in lines if line.strip()]


_EXTRA_EDNS_OPTIONS = re.compile("NSID|EXPIRE")
_META = frozenset(("TYPE0", "OPT", "TSIG", "TKEY", "MAILB", "MAILA"))
_APEX_SERVERS = frozenset(("ns1", "ns2"))


def _only_we_add_nameservers(difference: Difference) -> bool:
    """Return whether only our response includes the name servers and their addresses."""
    owners = {line.split()[0].lower().removesuffix(f".{ORIGIN}.") for line in difference.ours}
    if difference.part == "authority":
        return all(line.split()[3] == "NS" for line in difference.ours) and not difference.theirs
    return difference.part == "additional" and owners <= _APEX_SERVERS and not difference.theirs


def _has_arguments(difference: Difference, *words: str) -> bool:
    return all(word in difference.words for word in words)


def _only_knot_adds_options(difference: Difference) -> bool:
    """Return whether only Knot's response includes these EDNS options."""
    return (
        difference.part == "edns"
        and not difference.ours
        and all(_EXTRA_EDNS_OPTIONS.match(line) for line in difference.theirs)
    )


EXPECTED_DIFFERENCES = (
    ExpectedDifference("Apex NS records in a positive answer", _only_we_add_nameservers),
    ExpectedDifference("NSID and EXPIRE", _only_knot_adds_options),
    ExpectedDifference(
        "First query with a client cookie",
        lambda difference: (
            difference.part == "said"
            and not difference.ours
            and all("cookie" in line.lower() for line in difference.theirs)
        ),
    ),
    ExpectedDifference(
        "Cookie-only query",
        lambda difference: _has_arguments(difference, "+header-only"),
    ),
    ExpectedDifference(
        "Malformed client subnet",
        lambda difference: _has_arguments(difference, "+ednsopt=8:abcd"),
    ),
    ExpectedDifference(
        "NOTIFY and UPDATE",
        lambda difference: (
            _has_arguments(difference, "+opcode=notify")
            or _has_arguments(difference, "+opcode=update")
            or _has_arguments(difference, "NOTIFY=1")
        ),
    ),
    ExpectedDifference(
        "ANY over UDP",
        lambda difference: "ANY" in difference.words and not _has_arguments(difference, "+tcp"),
    ),
    ExpectedDifference(
        "ANY below a DNAME or at an alias",
        lambda difference: _has_arguments(difference, "ANY", "+tcp"),
    ),
    ExpectedDifference(
        "Zone transfer",
        lambda difference: (
            any(word in difference.words for word in ("AXFR", "IXFR=1"))
            and difference.part != "tsig"
        ),
    ),
    ExpectedDifference(
        "Query for a meta-type", lambda difference: not _META.isdisjoint(difference.words)
    ),
    ExpectedDifference(
        "CH", lambda difference: _has_arguments(difference, "TXT") and ("CH" in difference.words)
    ),
    ExpectedDifference(
        "PROXY protocol header",
        lambda difference: (
            any(word.startswith("+proxy=") for word in difference.words)
            and difference.ours == {"WARNING: reply ID"}
            and not difference.theirs
        ),
    ),
)


def compare() -> tuple[list[str], set[str]]:
    """Run every command against both servers.

    Returns:
        The unexpected differences, and the labels of the expected differences that occurred.
    """
    text = ZONE.read_text()
    server = SocketBackend()
    server.responder.catalog = server.zones.read(text)
    unexpected = []
    labels = set()
    with KnotWithCookies({ORIGIN: text}) as knot:
        for words in commands():
            theirs = run_query(words, knot.port)
            ours = run_query(words, server.port)
            for difference in differences(words, theirs, ours):
                known = (entry for entry in EXPECTED_DIFFERENCES if entry.applies(difference))
                if expected := next(known, None):
                    labels.add(expected.label)
                else:
                    unexpected.append(
                        f"{shlex.join(words)}: {difference.part}: "
                        f"theirs {_format_lines(difference.theirs)}, "
                        f"ours {_format_lines(difference.ours)}"
                    )
    return unexpected, labels


def _format_lines(lines: frozenset[str]) -> str:
    return "; ".join(sorted(lines)) or "nothing"
