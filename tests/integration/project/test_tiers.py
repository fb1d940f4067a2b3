"""Which tests each form of `./run test` selects."""

import pytest

from tests.support.plugins import ordering, searches, tiers

FILES = {
    "tests/unit/test_logic": """
        import pytest
        def test_unit(): pass
        @pytest.mark.needs("curl")
        def test_program(): pass
    """,
    "tests/e2e/test_plain": "def test_e2e(): pass",
    "tests/e2e/test_mixed": """
        import pytest
        pytestmark = pytest.mark.slow
        def test_long(): pass
        @pytest.mark.extended
        def test_short(): pass
        @pytest.mark.smoke
        def test_main(): pass
        @pytest.mark.external
        def test_docker(): pass
    """,
}


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", "unit main"),
        ("-m extended", "program e2e short"),
        ("-m slow", "long"),
        ("-m external", "docker"),
        ("-m external tests/e2e/test_mixed.py", "docker"),
        ("-m (slow)or(external)", "long short main docker"),
        ("-m e2e", "e2e short main"),
        ("tests", "unit program e2e short main"),
        ("tests/e2e/test_plain.py", "e2e"),
        ("-k program", "program"),
        ("tests --shard 1 2", "short main unit program"),
        ("tests --shard 2 2", "e2e"),
    ],
)
def test_selection(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, arguments: str, expected: str
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nfilterwarnings = ignore::pytest.PytestUnknownMarkWarning")
    pytester.makepyfile(**FILES)
    passed, _, _ = pytester.inline_run(*arguments.split(), plugins=[tiers, ordering]).listoutcomes()
    assert {report.nodeid.partition("::test_")[2] for report in passed} == set(expected.split())


SEARCHES = """
    import pytest
    from hypothesis import given, strategies
    def test_plain(): pass
    @pytest.mark.examples(200)
    @given(strategies.integers())
    def test_property(_):
        print("example")
"""


@pytest.mark.parametrize(
    ("arguments", "expected", "examples"),
    [
        ("", {"unit", "main", "plain", "property[20 examples]"}, 20),
        ("-m extended tests/unit", {"program", "property[200 examples]"}, 200),
        ("--quick", {"unit", "plain"}, 0),
    ],
)
def test_the_length_of_searches(pytester, monkeypatch, arguments, expected, examples):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nfilterwarnings = ignore::pytest.PytestUnknownMarkWarning")
    pytester.makepyfile(**FILES, **{"tests/unit/test_searches": SEARCHES})
    run = pytester.inline_run(*arguments.split(), plugins=[tiers, searches])
    passed, _, _ = run.listoutcomes()
    assert {report.nodeid.partition("::test_")[2] for report in passed} == expected
    assert sum(report.capstdout.count("example") for report in passed) == examples
