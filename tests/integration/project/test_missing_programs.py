"""Tests that need a missing program are skipped locally and fail in CI."""

import pytest

from tests.support.paths import REPO

pytestmark = pytest.mark.extended

TESTS = """
import pytest
from tests.support.processes.servers import find_binary

@pytest.fixture(scope="module")
def server():
    return find_binary("absent-server")

def test_by_fixture(server): pass
def test_by_cached_fixture(server): pass

@pytest.mark.needs("sh", "absent-client")
def test_by_marker(): pass

@pytest.mark.needs("sh")
def test_installed(): pass
"""


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(REPO))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv(
        "PYTEST_PLUGINS",
        "tests.support.plugins.tiers,tests.support.plugins.missing_programs,tests.support.plugins.workers",
    )


@pytest.mark.parametrize("workers", ["0", "1"])
def test_skips_and_names_the_programs(pytester: pytest.Pytester, workers: str) -> None:
    pytester.makepyfile(TESTS)
    result = pytester.runpytest_subprocess("-n", workers, ".")
    result.assert_outcomes(passed=1, skipped=3)
    assert result.ret == 0
    result.stdout.fnmatch_lines(
        ["Skipped 3 tests *", "  absent-client not found*", "  absent-server *", "*.ci/install"]
    )


def test_ci_fails_instead(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(TESTS)
    pytester.runpytest_subprocess("--require-programs", ".").assert_outcomes(passed=1, errors=3)


def test_a_missing_file_is_still_a_failure(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("def test_file(): open('absent-file')")
    pytester.runpytest_subprocess().assert_outcomes(failed=1)


@pytest.mark.parametrize("call", ["subprocess.run(['kdig'])", "find_binary('kdig')"])
def test_only_the_other_tiers_may_use_a_system_package(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    file = pytester.makepyfile(
        f"""
        import subprocess
        import pytest
        from tests.support.processes.servers import find_binary

        def test_default(): {call}

        @pytest.mark.extended
        def test_extended(): {call}
        """
    )
    result = pytester.runpytest_subprocess(file)
    result.assert_outcomes(failed=1, skipped=1)
    result.stdout.fnmatch_lines(["*default tier must not use the Debian package knot-dnsutils*"])
    result.stdout.fnmatch_lines(["  kdig not found: install the Debian package knot-dnsutils"])
