"""A pytest plugin that sets the length and the seed of fuzzers and other random searches.

A search is a Hypothesis property test, or a test that has the `search` marker and reads the
`search` fixture. Without `--search` it has a fixed seed, which makes it a regression test.
"""

import secrets
from collections.abc import Generator
from dataclasses import dataclass

import pytest
from hypothesis import is_hypothesis_test, settings

from tests.support.plugins.tiers import keep_only

FIXED_SEED = 1
SHORT_SHARE = 10
"""The default tier tries one in so many of the examples that a property test asks for."""
LONG_TIMEOUT_SECONDS = 4 * 3600


@dataclass(frozen=True)
class Search:
    """The parameters that all searches of a test run share."""

    seed: int
    is_long: bool

    def length(self, *, short: int, long: int) -> int:
        """Return `long` with `--search`, and `short` otherwise."""
        return long if self.is_long else short


_SEARCH = pytest.StashKey[Search]()


@pytest.fixture(scope="session")
def search(pytestconfig: pytest.Config) -> Search:
    return pytestconfig.stash[_SEARCH]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if marker := metafunc.definition.get_closest_marker("examples"):
        (count,) = marker.args
        lengths = [count // SHORT_SHARE, pytest.param(count, marks=pytest.mark.extended)]
        metafunc.fixturenames.append("examples")
        metafunc.parametrize("examples", lengths, ids="{} examples".format)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    with pytest.MonkeyPatch.context() as patch:
        if pyfuncitem.get_closest_marker("examples"):
            # Hypothesis has no public way to change the settings of a test once it is defined.
            name = "_hypothesis_internal_use_settings"
            own = getattr(pyfuncitem.obj, name)
            count = max(pyfuncitem.callspec.params["examples"], own.max_examples)
            patch.setattr(pyfuncitem.obj, name, settings(own, max_examples=count))
        return (yield)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--search",
        action="store_true",
        help="run only the searches and property tests, at full length and with a random seed",
    )
    parser.addoption("--seed", type=int, metavar="N", help="repeat a search with its seed")


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its options
def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "search: a random search, which --search makes longer")
    config.addinivalue_line("markers", "examples(N): tries N examples in the extended tier")
    is_long = config.getoption("search")
    seed = config.getoption("seed")
    if seed is None:
        seed = secrets.randbits(32) if is_long else FIXED_SEED
    config.stash[_SEARCH] = Search(seed=seed, is_long=is_long)
    if is_long:
        settings.register_profile("thorough", settings(), max_examples=1_000, derandomize=False)
        settings.load_profile("thorough")
        config.option.hypothesis_seed = str(seed)


def pytest_report_header(config: pytest.Config) -> list[str]:
    search = config.stash[_SEARCH]
    return [f"repeat with: --search --seed {search.seed}"] if search.is_long else []


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    # With -q there is no header.
    for line in pytest_report_header(terminalreporter.config):
        terminalreporter.write_line(line)


def _is_search(item: pytest.Item) -> bool:
    is_property_test = isinstance(item, pytest.Function) and is_hypothesis_test(item.obj)
    return is_property_test or item.get_closest_marker("search") is not None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("quick", False):
        keep_only(config, items, [item for item in items if not _is_search(item)])
    if config.stash[_SEARCH].is_long:
        keep_only(config, items, [item for item in items if _is_search(item)])
        for item in items:
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_SECONDS), append=False)
