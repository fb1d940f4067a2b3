"""What `--search` and `--seed` change."""

import re

import pytest

from tests.support.paths import REPO
from tests.support.plugins.searches import FIXED_SEED, LONG_TIMEOUT_SECONDS

pytestmark = pytest.mark.extended

TESTS = """
    import pytest
    from hypothesis import core, given, settings, strategies

    def test_ordinary(): pass

    @pytest.mark.search
    @pytest.mark.timeout(60)
    def test_fuzzer(search, request):
        (timeout,) = request.node.get_closest_marker("timeout").args
        print(f"fuzzer: {search.seed} {search.length(short=5, long=500)} {timeout}")

    @given(strategies.none())
    def test_property(value):
        print(f"property: {core.global_force_seed} {settings().max_examples}")
"""


@pytest.fixture(autouse=True)
def _project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(REPO))
    plugins = "-p timeout -p hypothesispytest -p tests.support.plugins.searches"
    pytester.makeini(f"[pytest]\naddopts = -rP --strict-markers --assert=plain {plugins}")
    pytester.makepyfile(TESTS)


def test_searches_are_short_and_repeatable_by_default(pytester: pytest.Pytester) -> None:
    result = pytester.runpytest_subprocess()
    result.assert_outcomes(passed=3)
    assert f"fuzzer: {FIXED_SEED} 5 60" in result.outlines


def test_workers_search_with_the_reported_seed(pytester: pytest.Pytester) -> None:
    result = pytester.runpytest_subprocess("--search", "-p", "tests.support.plugins.workers", "-n1")
    result.assert_outcomes(passed=2)
    (seed,) = set(re.findall(r"--search --seed (\d+)", result.stdout.str()))
    assert int(seed) != FIXED_SEED
    assert f"fuzzer: {seed} 500 {LONG_TIMEOUT_SECONDS}" in result.outlines
    assert f"property: {seed} 1000" in result.outlines


def test_a_seed_repeats_a_search(pytester: pytest.Pytester) -> None:
    result = pytester.runpytest_subprocess("--search", "--seed=0")
    result.assert_outcomes(passed=2, deselected=1)
    result.stdout.fnmatch_lines(["fuzzer: 0 500 *", "property: 0 1000"])
