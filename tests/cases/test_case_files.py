"""Runs the case files in tests/data, or those that were given with `--cases`."""

import traceback
from pathlib import Path

import pytest

from tests.support.cases.kinds import Runner, find_case_files
from tests.support.cases.plugin import case_paths
from tests.support.paths import DATA_DIR

CASE_COUNTS = {
    DATA_DIR / "bundles/callers.jsonl": 60,
    DATA_DIR / "bundles/rollouts.jsonl": 157,
    DATA_DIR / "dns/ferret.jsonl": 2_000,
    DATA_DIR / "dns/queries.tsv": 21,
    DATA_DIR / "http1/manifest.json": 197,
    DATA_DIR / "responses/manifest.json": 26,
}
"""These counts reveal a runner that silently skips cases."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    requested = case_paths(metafunc.config)
    with_variants = not requested or metafunc.config.getoption("case_variants")
    # Tiers apply only to the suite's own files.
    extended = [] if requested else [pytest.mark.extended]
    slow = [] if requested else [pytest.mark.slow]
    tests = []
    for path in requested or [DATA_DIR]:
        for file, kind in find_case_files(path).items():
            name = str(file.relative_to(path.parent))
            level = getattr(pytest.mark, kind.level)
            marks = [level, *extended] if kind.extended else [level]
            tests.append(pytest.param(file, kind.run, id=name, marks=marks))
            if with_variants:
                tests.extend(
                    pytest.param(file, run, id=f"{name}-over-{transport}", marks=[level, *slow])
                    for transport, run in kind.variants.items()
                )
    metafunc.parametrize(("file", "run"), tests)


@pytest.mark.timeout(900)
def test_cases(file: Path, run: Runner, request: pytest.FixtureRequest) -> None:
    passed = 0
    failures = []
    position = "before the first result"
    try:
        for name, expected, actual in run(file):
            position = f"after the case {name}"
            if actual == expected:
                passed += 1
            else:
                failures.append(f"{name}\n  expected: {expected!r}\n  actual:   {actual!r}")
    except Exception:
        failures.append(
            f"The remaining cases did not run because of an error {position}:\n"
            f"{traceback.format_exc()}"
        )
    request.node.user_properties += [("passed", passed), ("failed", len(failures))]
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)
    assert passed, f"{file} has no cases"
    if file in CASE_COUNTS:
        assert passed == CASE_COUNTS[file]
