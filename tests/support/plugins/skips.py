"""A pytest plugin whose option `--strict-skips` turns every unexpected skip into a failure."""

from collections.abc import Generator

import pytest

ALLOWED = {
    # These tests do not apply to one of their parameters, or to the user who runs them.
    "tests/e2e/routing/clusters/test_peer_pool.py": (
        "TLS shows the key before anything is asked",
        "plain links have no certificate",
    ),
    "tests/integration/hosts/test_docker_source.py": ("Podman's events do not name the signal",),
    "tests/unit/settings/test_config.py": ("root reads every file",),
    # These need something that .ci/install cannot provide.
    "tests/e2e/release/test_public_ca.py": ("STAGING_DOMAIN is not set",),
    "tests/e2e/transport/downstream/test_scanners.py": ("missing program: h2spec ",),
    "tests/integration/transport/test_key_exchange.py": ("needs OpenSSL 3.5",),
}
"""The skips that do not block a release: for each file, how the reasons begin."""

_Report = pytest.TestReport | pytest.CollectReport


def is_unexpected_skip(report: _Report) -> bool:
    """Return whether a test or file was skipped for a reason that is not in `ALLOWED`."""
    return report.skipped and not _reason(report).startswith(ALLOWED.get(report.fspath, ()))


def _reason(report: _Report) -> str:
    if isinstance(report.longrepr, tuple):
        return report.longrepr[2].removeprefix("Skipped: ")
    return "expected failure"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--strict-skips",
        action="store_true",
        help="fail every skipped test that tests/support/plugins/skips.py does not list",
    )


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, _Report, _Report]:
    return _enforce(item.config, (yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, _Report, _Report]:
    return _enforce(collector.config, (yield))


def _enforce(config: pytest.Config, report: _Report) -> _Report:
    if config.getoption("strict_skips") and is_unexpected_skip(report):
        report.longrepr = f"Skipped, which --strict-skips does not allow: {_reason(report)}"
        report.outcome = "failed"
        # pytest does not count a failure that has this attribute.
        vars(report).pop("wasxfail", None)
    return report
