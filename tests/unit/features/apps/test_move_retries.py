"""`smartgw apps move` while NATS recovers from a partition."""

from argparse import Namespace
from itertools import count
from unittest.mock import Mock

import pytest

from smartgw.client.errors import CommandError
from smartgw.features.apps.cli import move

ARGS = Namespace(app="shop", to="west", hold=False, force=False)
UNAVAILABLE = CommandError("no responders for the subject", reason="state_unavailable")


@pytest.fixture(autouse=True)
def fast_clock(monkeypatch):
    monkeypatch.setattr(move, "time", Mock(monotonic=count().__next__))


def test_a_move_outlasts_an_election():
    api = Mock(post=Mock(side_effect=[UNAVAILABLE, UNAVAILABLE, {"phase": "moved"}]))
    assert move._move(api, "/move", ARGS) == {"phase": "moved"}


@pytest.mark.parametrize(
    ("error", "attempts"), [(UNAVAILABLE, 10), (CommandError("busy", reason="move_in_progress"), 1)]
)
def test_a_lasting_failure_is_reported(error, attempts):
    api = Mock(post=Mock(side_effect=error))
    with pytest.raises(CommandError, match=str(error)):
        move._move(api, "/move", ARGS)
    assert api.post.call_count == attempts
