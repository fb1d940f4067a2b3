"""Suite-wide pytest configuration: isolation, plugins, Hypothesis profiles and coverage."""

import functools
import gc
import gettext
import sys

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.constants_ast import Constants

from tests.support import isolation

isolation.isolate()

pytest_plugins = [
    "pytester",
    "tests.support.cases.plugin",
    "tests.support.plugins.tiers",
    "tests.support.plugins.changed",
    "tests.support.plugins.ordering",
    "tests.support.plugins.skips",
    "tests.support.plugins.results",
    "tests.support.plugins.fixtures",
    "tests.support.plugins.midnight",
    "tests.support.plugins.missing_programs",
    "tests.support.plugins.searches",
    "tests.support.plugins.timeouts",
    "tests.support.plugins.tracebacks",
    "tests.support.plugins.workers",
]

# Hypothesis deadlines measure the machine rather than the code.
settings.register_profile(
    "smartgw",
    deadline=None,
    max_examples=15,
    derandomize=True,
    database=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("smartgw")


def pytest_configure(config: pytest.Config) -> None:
    # Each command under test builds a hundred argparse parsers, which search the disk for
    # translations three times each.
    patch = pytest.MonkeyPatch()
    patch.setattr("argparse._", functools.cache(gettext.gettext))
    # Hypothesis also draws constants from the modules that happen to be imported, so the
    # examples would depend on which tests ran earlier.
    patch.setattr("hypothesis.internal.conjecture.providers._get_local_constants", Constants)
    # Commands must not ask questions on the terminal that runs the tests.
    patch.setattr("smartgw.client.terminal.DEVICE", "/dev/null")
    config.add_cleanup(patch.undo)
    if config.getoption("cov_source"):
        from tests.support.processes import (
            nursery,  # records the environment, so it comes after isolate()
        )

        # Coverage cannot trace compiled modules.
        nursery.disable_compiled_modules()


def pytest_collection() -> None:
    # Collection creates millions of long-lived objects, and scanning them is wasted time.
    gc.disable()


def pytest_collection_finish() -> None:
    # Registering the record kinds imports every feature, which most unit tests can do without.
    if "smartgw.state.kinds" in sys.modules:
        from smartgw.features.kinds import load_kinds

        load_kinds()
    gc.freeze()
    gc.set_threshold(20_000)  # as in a gateway
    gc.enable()
