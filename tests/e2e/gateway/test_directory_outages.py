"""Directory failures of every kind under load, with a one-second grace period."""

from collections.abc import Iterator

import pytest

from tests.e2e.drills.directory import FAILURES, Scale, Trial, sit_out, trial_of


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with trial_of(Scale(hold=0.5, grace=1.0, interval=0.2)) as running:
        yield running


@pytest.mark.parametrize("name", FAILURES)
def test_a_directory_that_fails_costs_no_request(trial: Trial, name: str) -> None:
    """4.4: a discovery failure never takes an app down.

    No request fails while the directory is stopped, changes 100 times a second, or returns [], {},
    a 500, garbage or 10 MB of data.
    """
    assert sit_out(trial, name).startswith("0 of ")


def test_the_list_was_put_to_use(trial: Trial) -> None:
    """4.2: while a list was available, requests went to each app's owner cluster."""
    assert trial.forwarded() > 100
