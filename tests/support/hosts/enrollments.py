"""Feeds changes of the shared state to the tables that follow it."""

from collections.abc import Callable

from smartgw.state.config_state import ConfigState, StateChange, StateDiff
from smartgw.state.kinds import Record, key_of


class StoredRecords:
    """A shared state that passes each version and its difference to `apply`."""

    def __init__(self, apply: Callable[[ConfigState, StateDiff], None]) -> None:
        self.state = ConfigState()
        self._apply = apply

    def change(self, change: StateChange) -> None:
        self.state, diff = self.state.with_change(change)
        self._apply(self.state, diff)

    def write(self, *records: Record) -> None:
        self.change({key_of(record): record for record in records})

    def replace(self, *records: Record) -> None:
        """Write these records and delete all others."""
        self.change(
            dict.fromkeys(self.state.records) | {key_of(record): record for record in records}
        )
