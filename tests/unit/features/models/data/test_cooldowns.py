"""Cooldowns of model servers."""

import pytest

from smartgw.features.models.data import fallback
from smartgw.features.models.data.fallback import CooldownKey, Cooldowns, cooldown_seconds

KEY = CooldownKey("acme", "m", "gpu", remote=False)


@pytest.mark.parametrize(
    ("retry_after", "seconds"),
    [
        (None, 5),
        (b" 30", 30),
        (b"1.5", 1.5),
        (b"0", 1),
        (b"86400", 300),
        (b"9" * 5_000, 300),
        (b"Thu, 01 Jan 1970 00:02:00 GMT", 20),
        (b"Thu Jan  1 00:02:00 1970", 20),
        (b"Thu, 01 Jan 1970 00:00:00 GMT", 1),
        (b"-1", 5),
        (b"nan", 5),
        (b"\xb2", 5),
        (b"Thu, 01 Jan 99999999999999999999 00:00:00 GMT", 5),
    ],
)
def test_retry_after_is_honored_within_bounds(retry_after: bytes | None, seconds: float) -> None:
    assert cooldown_seconds(retry_after, now=100.0) == seconds


def test_a_cooldown_ends_on_time_and_is_never_shortened() -> None:
    table = Cooldowns()
    assert table.start(KEY, "h1", 30, now=0)
    assert not table.start(KEY, "h1", 5, now=1)
    assert table.start(KEY, "h2", 5, now=1)
    assert table.active(KEY, now=5) == {"h1", "h2"}
    assert table.active(KEY, now=29) == {"h1"}
    assert table.active(KEY, now=30) == set()


def test_the_oldest_cooldowns_make_room() -> None:
    table = Cooldowns()
    for number in range(fallback.MAX_SERVERS + 1):
        table.start(KEY, f"h{number}", 5, now=0)
    assert len(table.active(KEY, now=0)) == fallback.MAX_SERVERS
    for number in range(fallback.MAX_DEPLOYMENTS):
        table.start(KEY._replace(model=f"m{number}"), "h1", 5, now=0)
    assert table.active(KEY, now=0) == set()
