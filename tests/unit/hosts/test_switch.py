"""The rule that judges a new version by its first requests."""

import pytest

from smartgw_hosts.sidecar.switch import QUIET_SECONDS, is_trial_over, trial_failure

GOOD, BAD = [True], [False]


@pytest.mark.parametrize(
    ("results", "seconds", "is_answering", "is_over"),
    [
        ([], 0, False, False),
        ([], QUIET_SECONDS, False, True),
        ([], QUIET_SECONDS, True, False),
        (BAD, QUIET_SECONDS, True, False),
        (GOOD, QUIET_SECONDS, True, True),  # the other request may be a long poll
        (5 * GOOD + 5 * BAD, 0, False, False),
        (6 * GOOD, 0, True, True),
        (6 * BAD, 0, True, True),
    ],
)
def test_a_trial_ends_with_a_majority_or_after_a_quiet_wait(
    results: list[bool], seconds: float, is_answering: bool, is_over: bool
) -> None:
    assert is_trial_over(results, seconds, is_answering=is_answering) == is_over


@pytest.mark.parametrize(
    ("results", "sent", "has_failed"),
    [
        ([], 0, False),
        ([], 1, True),
        (GOOD, 10, False),
        (GOOD + BAD, 2, False),
        (GOOD + 2 * BAD, 3, True),
    ],
)
def test_a_version_fails_if_most_answers_are_errors_or_there_is_none(
    results: list[bool], sent: int, has_failed: bool
) -> None:
    assert (trial_failure(results, sent) is not None) == has_failed
