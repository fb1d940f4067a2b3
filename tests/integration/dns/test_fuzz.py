"""Fuzzing runs, plus injected bugs that verify that the fuzzer detects them."""

from collections.abc import Callable

import pytest

from smartgw_dns.query import read
from smartgw_dns.respond import Responder
from tests.support.fuzzing.dns import (
    Packets,
    compare_with_fresh,
    make_responder,
    response_error,
    run,
)
from tests.support.plugins.searches import FIXED_SEED, Search

SHORT_SEARCH_PACKETS = 12_000


@pytest.mark.parametrize("packets", [200, pytest.param(1_200, marks=pytest.mark.extended)])
def test_a_short_fuzzing_run_finds_nothing(packets: int) -> None:
    """There are no crashes or oversized answers, including over sockets."""
    assert list(run(packets, 20_261)) == []


@pytest.mark.slow
@pytest.mark.search
def test_a_long_fuzzing_run_finds_nothing(search: Search) -> None:
    count = search.length(short=SHORT_SEARCH_PACKETS, long=400_000)
    assert list(run(count, search.seed)) == []


@pytest.mark.extended
def test_the_short_search_finds_a_planted_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bug is that answers over UDP are never truncated."""
    monkeypatch.setattr(Responder, "udp", Responder.tcp)
    findings = list(run(SHORT_SEARCH_PACKETS // 10, FIXED_SEED))
    assert any("are allowed" in finding for finding in findings)


def test_generated_packets_are_varied_and_reproducible() -> None:
    """Packets mix valid, malformed and ignorable input, and a seed reproduces them."""
    generator, same_seed_generator = Packets(7), Packets(7)
    sent = [generator.next() for _ in range(600)]
    assert sent == [same_seed_generator.next() for _ in range(600)]
    parsed = [read(packet) for packet in sent]
    questions = sum(query is not None and not query.error for query in parsed)
    malformed = sum(query is not None and query.error == 1 for query in parsed)
    assert questions > 200
    assert malformed > 50
    assert parsed.count(None) > 20


QUERY = bytes((1, 2, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0)) + b"\4mail\x09smart-app\4test\0\0\1\0\1"


@pytest.mark.parametrize(
    ("change", "expected_finding"),
    [
        (lambda answer: None, "no answer"),
        (lambda answer: b"\2" + answer[1:], "another message"),
        (lambda answer: answer[:2] + b"\5" + answer[3:], "another message"),
        (lambda answer: answer[:3] + b"\x80" + answer[4:], "recursion"),
        (lambda answer: answer[:3] + b"\2" + answer[4:], "fault of ours"),
        (lambda answer: answer[:3] + b"\5" + answer[4:], "refused with authority"),
        (lambda answer: answer[:-1], "cannot be read"),
        (lambda answer: answer + bytes(600), "octets, and 512 are allowed"),
    ],
)
def test_an_injected_bug_is_detected(
    change: Callable[[bytes], bytes | None], expected_finding: str
) -> None:
    """The fuzzer detects an incorrect answer."""
    answer = make_responder().udp(QUERY, "192.0.2.7")
    assert answer is not None
    assert response_error(QUERY, answer, udp=True) == ""
    assert expected_finding in response_error(QUERY, change(answer), udp=True)


def test_state_dependent_bugs_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fuzzer detects a cached answer that belongs to another query, and a crash."""
    fuzz_responder = make_responder()
    assert compare_with_fresh(fuzz_responder, QUERY, "192.0.2.7") == ""
    tcp = Responder.tcp

    def second(responder: Responder, packet: bytes, address: str) -> bytes | None:
        return b"x" if responder is fuzz_responder else tcp(responder, packet, address)

    monkeypatch.setattr(Responder, "tcp", second)
    assert "depends on what was asked before" in compare_with_fresh(
        fuzz_responder, QUERY, "192.0.2.7"
    )

    def crash(responder: Responder, packet: bytes, address: str) -> bytes | None:
        raise KeyError(packet)

    monkeypatch.setattr(Responder, "udp", crash)
    assert "KeyError" in compare_with_fresh(fuzz_responder, QUERY, "192.0.2.7")
