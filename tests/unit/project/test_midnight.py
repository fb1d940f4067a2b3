"""Only the tests of daily usage and budgets wait for midnight, and only shortly before it."""

from pathlib import PurePath

import pytest

from tests.support.plugins.midnight import seconds_to_wait


@pytest.mark.parametrize(
    ("file", "remaining", "expected"),
    [
        ("e2e/features/usage/test_budgets.py", 100, 100),
        ("e2e/features/usage/test_budgets.py", 3_600, 0),
        ("e2e/features/usage/test_budgets.py", 0, 0),
        ("integration/features/usage/test_ledger.py", 100, 0),
        ("integration/features/usage/test_ledger.py", 5, 5),
        ("unit/features/usage/test_owners.py", 5, 0),
        ("e2e/state/test_start.py", 5, 0),
    ],
)
def test_which_files_wait(file: str, remaining: int, expected: int) -> None:
    midnight = 20_000 * 86_400
    assert seconds_to_wait(PurePath("/source/tests", file), midnight - remaining) == expected
