"""Directory failures of every kind under load, with a one-second grace period."""

from collections.abc import Iterator

import pytest

from tests.e2e.drills.directory import (
    FAILURES,
    DirectoryScenario,
    Scale,
    run_failure,
    running_scenario,
)


@pytest.fixture(scope="module")
def experiment() -> Iterator[DirectoryScenario]:
    with running_scenario(Scale(hold=0.5, grace=1.0, interval=0.2)) as running:
        yield running


@pytest.mark.parametrize("name", FAILURES)
def test_directory_failure_fails_no_requests(experiment: DirectoryScenario, name: str) -> None:
    """4.4: a discovery failure never takes an app down.

    No request fails while the directory is stopped, changes 100 times a second, or returns [], {},
    a 500, garbage or 10 MB of data.
    """
    assert run_failure(experiment, name).startswith("0 of ")


def test_cluster_list_was_used_for_routing(experiment: DirectoryScenario) -> None:
    """4.2: while a list was available, requests went to each app's owner cluster."""
    assert experiment.forwarded() > 100
