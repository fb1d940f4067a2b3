"""Suite-wide pytest configuration: isolation, parallelism, Hypothesis profiles and coverage."""

import functools
import gc
import gettext
import os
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
    "tests.support.plugins.ordering",
    "tests.support.plugins.skips",
    "tests.support.plugins.results",
    "tests.support.plugins.fixtures",
    "tests.support.plugins.missing_programs",
    "tests.support.plugins.searches",
    "tests.support.plugins.shared_collection",
    "tests.support.plugins.timeouts",
    "tests.support.plugins.tracebacks",
]

WORKERS_PER_CORE = 3
"""Most integration and end-to-end tests spend their time waiting for servers and timers."""
SLOW_WORKERS_PER_CORE = 2
"""Many slow and external tests start several machines, which takes more CPU time."""
MAX_WORKERS = 12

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
    config.add_cleanup(patch.undo)
    if config.getoption("cov_source"):
        from tests.support.processes import (
            nursery,  # records the environment, so it comes after isolate()
        )

        # Coverage cannot trace compiled modules.
        nursery.disable_compiled_modules()


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Run individually named files in this process, and anything larger in parallel."""
    if all(argument.partition("::")[0].endswith(".py") for argument in config.args):
        return 0
    from tests.support.plugins.tiers import (
        selected_tiers,  # pytest must be the first to import a plugin
    )

    has_slow_tests = bool(selected_tiers(config) & {"slow", "external"})
    per_core = SLOW_WORKERS_PER_CORE if has_slow_tests else WORKERS_PER_CORE
    workers = min(per_core * len(os.sched_getaffinity(0)), MAX_WORKERS)
    paths = [config.invocation_params.dir / argument for argument in config.args]
    if paths and all(path.is_dir() for path in paths):
        # Each file runs on one worker, so additional workers would only cost startup time.
        files = sum(1 for path in paths for _ in path.rglob("test_*.py"))
        workers = min(workers, files)
    return workers if workers > 1 else 0


def pytest_collection() -> None:
    # Collection creates millions of long-lived objects, and scanning them is wasted time.
    gc.disable()


def pytest_collection_finish() -> None:
    # Registering the record kinds imports every feature, which most unit tests can do without.
    if "smartgw.state.kinds" in sys.modules:
        from smartgw.features.kinds import load_kinds

        load_kinds()
    gc.freeze()
    gc.enable()


@pytest.fixture(autouse=True)
def _no_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep commands from asking questions on the terminal that runs the tests."""
    monkeypatch.setattr("smartgw.client.terminal.DEVICE", "/dev/null")
