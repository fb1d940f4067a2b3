"""Counts the apps and domains that are turned off on purpose, so that no summary hides them."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from smartgw.base.wording import pluralize
from smartgw.control.live_status import Status

type _Group = tuple[str, str]
"""A noun and an adjective, such as ("app", "suspended")."""
_COUNTED: Final = frozenset(
    (("app", "in maintenance"), ("app", "sleeping"), ("app", "suspended"), ("domain", "paused"))
)


class ChosenStates:
    """Follows the statuses of apps and domains."""

    def __init__(self) -> None:
        self._total = Counter[_Group]()
        self._by_app: dict[str, Counter[_Group]] = {}

    def record(self, kind: str, app_id: str, before: Status | None, after: Status | None) -> None:
        """Update the counts. `kind` is as in a `Transition`."""
        for status, step in ((before, -1), (after, 1)):
            if (group := _group(kind, status)) is not None:
                own = self._by_app.setdefault(app_id, Counter())
                own[group] += step
                self._total[group] += step
                if not own.total():
                    del self._by_app[app_id]

    def describe(self, app_ids: Iterable[str] | None) -> str:
        """Return sentences such as "1 app is suspended." about some apps, or about all."""
        counts = self._total
        if app_ids is not None:
            counts = sum(filter(None, map(self._by_app.get, app_ids)), Counter())
        return " ".join(
            f"{pluralize(count, noun)} {'is' if count == 1 else 'are'} {adjective}."
            for (noun, adjective), count in sorted(counts.items())
            if count
        )


def _group(kind: str, status: Status | None) -> _Group | None:
    """A domain counts only for its own pause. What is retired or removed is no longer news."""
    if status is None:
        return None
    group = kind, status.words()["label"].lower()
    return group if group in _COUNTED else None
