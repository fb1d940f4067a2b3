"""The times that `--at`, `--since` and `--until` accept."""

import argparse
from datetime import UTC, datetime, timedelta

import pytest

from smartgw.client.period import parse_past_time, period_parameters

NOW = datetime(2027, 1, 31, 2, 0, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("01:30", "2027-01-31 01:30"),
        ("15:00", "2027-01-30 15:00"),
        ("yesterday", "2027-01-30 00:00"),
        ("yesterday 3pm", "2027-01-30 15:00"),
        ("3 PM yesterday", "2027-01-30 15:00"),
        ("yesterday at 12:30am", "2027-01-30 00:30"),
        # It is still January 30 in that zone.
        ("yesterday 3pm -05:00", "2027-01-29 20:00"),
        ("2027-01-02", "2027-01-02 00:00"),
        ("2027-01-02 15:04:00 UTC", "2027-01-02 15:04"),
        ("2027-01-02T15:04:00.000Z", "2027-01-02 15:04"),
        ("2027-01-02T15:04+01:00", "2027-01-02 14:04"),
    ],
)
def test_a_time_is_parsed_into_utc(text: str, expected: str) -> None:
    assert str(parse_past_time(text, NOW)) == f"{expected}:00+00:00"


def test_an_age_counts_back_from_now() -> None:
    args = argparse.Namespace(at=parse_past_time("90m ago"), since=None, until=None)
    earliest = datetime.now(UTC) - timedelta(minutes=30)
    since, until = map(datetime.fromisoformat, period_parameters(args).values())
    assert earliest <= until <= datetime.now(UTC) - timedelta(minutes=30)
    assert until - since == timedelta(hours=2)


@pytest.mark.parametrize(
    ("options", "since", "until"),
    [
        ({"at": "today"}, "01-31T00:00:00", "01-31T23:59:59.999000"),
        ({"at": "yesterday -05:00"}, "01-29T05:00:00", "01-30T04:59:59.999000"),
        ({"since": "2027-01-09", "until": "2027-01-09"}, "01-09T00:00:00", "01-09T23:59:59.999000"),
        ({"since": "2027-01-09", "until": "2027-01-10 00:00"}, "01-09T00:00:00", "01-10T00:00:00"),
        ({"at": "today 12am"}, "01-30T23:00:00", "01-31T01:00:00"),
    ],
)
def test_a_day_means_the_whole_day(options: dict[str, str], since: str, until: str) -> None:
    parsed = {name: parse_past_time(text, NOW) for name, text in options.items()}
    args = argparse.Namespace(**{"at": None, "since": None, "until": None, **parsed})
    assert period_parameters(args) == {
        "since": f"2027-{since}+00:00",
        "until": f"2027-{until}+00:00",
    }


@pytest.mark.parametrize(
    "text", ["", "3", "25:00", "13pm", "2027-02-30", "9999-12-31", "tomorrow", "-2h"]
)
def test_anything_else_is_rejected_with_examples(text: str) -> None:
    with pytest.raises(ValueError, match="yesterday 3pm"):
        parse_past_time(text, NOW)
