"""Runs the fuzzer, and checks that it finds deliberately injected bugs."""

import pytest

from smartgw_hosts.http import chunked, heads
from tests.support.fuzzing import http1_readers as fuzz_readers
from tests.support.fuzzing.http1 import ALLOWED, Run, shrink
from tests.support.plugins.searches import FIXED_SEED, Search

INPUTS = 4_000
SHORT_SEARCH_INPUTS = 60_000


@pytest.mark.parametrize("inputs", [INPUTS // 5, pytest.param(INPUTS, marks=pytest.mark.extended)])
def test_fixed_seed_finds_no_discrepancies(inputs: int) -> None:
    """The parser never crashes, is never the most lenient and frames alike."""
    run = Run(seed=20_261)
    while run.count < inputs:
        run.run_once()
    assert run.found == []
    # Enough inputs must be complete messages for all three parsers, not just noise.
    assert run.verdicts["whole"] > run.count * 0.1


@pytest.mark.slow
@pytest.mark.search
def test_a_long_fuzzing_run_finds_no_discrepancies(search: Search) -> None:
    run = Run(search.seed)
    inputs = search.length(short=SHORT_SEARCH_INPUTS, long=1_700_000)
    while run.count < inputs and not run.found:
        run.run_once()
    assert not run.found, str(shrink(run, run.found[0]))


def test_same_seed_same_inputs() -> None:
    """A seed reproduces a run and its findings."""
    first, second = Run(seed=7), Run(seed=7)
    for run in (first, second):
        for _ in range(300):
            run.run_once()
    assert first.verdicts == second.verdicts


def test_every_allowance_has_its_reason() -> None:
    """Every intentional difference is documented with a reason."""
    for allowed in ALLOWED:
        assert allowed.description
        assert allowed.reader in ("", "h11", "llhttp")
        assert len(allowed.reason) > 40


def lenient_coding(value: bytes) -> bytes:
    return value


def lenient_length(value: bytes) -> int:
    return int(value.strip(b"+") or b"0")


def lenient_size(body: chunked.ChunkedBody, line: bytes) -> None:
    body._remaining = int(line.strip(b"\r\n +-").partition(b";")[0] or b"0", 16)
    body._state = chunked._DATA if body._remaining else chunked._TRAILER


def stripping_partial(data: bytes, bounds: heads.HeadLimits) -> None:
    if data.endswith(b"\r"):
        raise heads.MessageRefused(400, "planted")


@pytest.mark.parametrize(
    ("module", "name", "replacement", "category"),
    [
        (heads, "_transfer_coding", lenient_coding, "accepted"),
        (heads, "_content_length", lenient_length, "accepted"),
        (chunked.ChunkedBody, "_parse_size_line", lenient_size, "accepted"),
        (fuzz_readers, "check_partial", stripping_partial, "pieces"),
    ],
)
def test_injected_bugs_are_found(
    monkeypatch: pytest.MonkeyPatch, module: object, name: str, replacement: object, category: str
) -> None:
    """A slightly lenient or split-sensitive parser is detected."""
    monkeypatch.setattr(module, name, replacement)
    run = Run(seed=FIXED_SEED)
    while not any(discrepancy.description == category for discrepancy in run.found):
        run.run_once()
        assert run.count < SHORT_SEARCH_INPUTS // 10
    [found, *_] = [discrepancy for discrepancy in run.found if discrepancy.description == category]
    small = shrink(run, found)
    assert small.description == category
    assert len(small.case.data) <= len(found.case.data)
