"""Tracks which manager applied each record.

Each manager has one inventory, which lists the keys of its records and says whether the manager
created or adopted each of them.

Deleting a record through its own API endpoint leaves a stale key in the inventory. The key is
removed before anyone else recreates the record, so a manager never takes over a manually created
record.
"""

import json
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from hashlib import sha256
from typing import Annotated, Final, NamedTuple

from smartgw.base.codec import Base64, Codec
from smartgw.features.domains.lifecycle import ENDED_STATES
from smartgw.features.domains.records import DomainClaim
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, Intent
from smartgw.state.kinds import Kind, kind_of

INVENTORIES: Final = "inventories"
_MAX_COMPRESSED_BYTES: Final = 42_000
_MAX_INFLATED_BYTES: Final = 4 << 20
_SECTION_SEPARATOR: Final = "\f"


@dataclass(frozen=True, slots=True)
class Manager:
    """A source of records, such as a directory in a Git repository.

    Attributes:
        name: The name that the caller chose.
        tenants: The sorted tenants of the caller's token, or None for the platform. Managers with
            the same name but different tenants are unrelated.
    """

    name: str
    tenants: tuple[str, ...] | None = None

    @property
    def inventory_key(self) -> str:
        """The record key of the manager's inventory."""
        identity = json.dumps([self.name, self.tenants]).encode()
        return f"{INVENTORIES}.{sha256(identity).hexdigest()[:32]}"


class Provenance(Enum):
    """How a record came to its manager, in the order of an inventory's sections."""

    UNKNOWN = auto()
    """Version 0.1.0 wrote the inventory, and did not record it."""
    CREATED = auto()
    ADOPTED = auto()
    """The record existed before the manager first applied it."""


class Assignment(NamedTuple):
    """The manager of a record."""

    manager: Manager
    provenance: Provenance


@dataclass(frozen=True, slots=True)
class ManagedRecords:
    """The records that a manager has applied.

    Attributes:
        keys: Text that is compressed with zlib. It has one key per line, in one section for each
            `Provenance`. The separator of the sections is white space, so version 0.1.0 reads the
            same keys, and writes them all to the first section.
    """

    manager: Annotated[Manager, Codec(Manager)]
    keys: Base64


INVENTORY_KIND: Final = Kind(
    prefix=INVENTORIES,
    model=ManagedRecords,
    key=lambda inventory: inventory.manager.inventory_key,
    describe=lambda _: "the inventory of a manager",
    listed=lambda _: True,
    is_part=True,
)

Assignments = Mapping[str, Assignment | None]
"""Maps record keys to their manager, or to None for unmanaged records."""


def is_inventory(key: str) -> bool:
    """Return whether a key belongs to a manager's inventory."""
    return kind_of(key) == INVENTORIES


def is_live(record: object) -> bool:
    """Return whether a record exists from the user's perspective. Released claims don't."""
    return record is not None and not (
        isinstance(record, DomainClaim) and record.state in ENDED_STATES
    )


def read_inventory(record: object) -> dict[str, Assignment]:
    """Return the assignments in a stored inventory. A missing or damaged one is empty."""
    if not isinstance(record, ManagedRecords):
        return {}
    try:
        text = zlib.decompressobj().decompress(record.keys, _MAX_INFLATED_BYTES).decode()
    except ValueError, zlib.error:
        return {}
    assignments: dict[str, Assignment] = {}
    for provenance, section in zip(Provenance, text.split(_SECTION_SEPARATOR), strict=False):
        assignments |= dict.fromkeys(section.split(), Assignment(record.manager, provenance))
    return assignments


def _inventory(manager: Manager, keys: Mapping[str, Provenance]) -> ManagedRecords | None:
    if not keys:
        return None
    sections = (
        "\n".join(sorted(key for key in keys if keys[key] is provenance))
        for provenance in Provenance
    )
    text = _SECTION_SEPARATOR.join(sections).encode()
    content = zlib.compress(text)
    if len(content) > _MAX_COMPRESSED_BYTES or len(text) > _MAX_INFLATED_BYTES:
        raise ChangeRefused(
            "too_many_records",
            f'Manager "{manager.name}" would have too many records ({len(keys):,}). '
            "Split the files between several managers.",
        )
    return ManagedRecords(manager, content)


def _changed_inventories(before: ConfigState | None, after: ConfigState) -> list[str]:
    """Compare the inventories or the changed records, whichever are fewer."""
    listed = after.listed(INVENTORIES)
    if before is None:
        return [*listed]
    if abs(after.revision - before.revision) < len(listed):
        return [*filter(is_inventory, after.records.changed_keys(before.records))]
    keys = {*listed, *before.listed(INVENTORIES)}
    return [key for key in keys if after.records.get(key) is not before.records.get(key)]


class Inventories:
    """An index of all inventories, which `at` updates incrementally."""

    def __init__(self) -> None:
        self._desired: ConfigState | None = None
        self._assignments: dict[str, Assignment] = {}
        self._keys: dict[Manager, dict[str, Provenance]] = {}

    def at(self, desired: ConfigState) -> Inventories:
        """Update the index to the given state and return `self`."""
        before = self._desired
        inventories = _changed_inventories(before, desired)
        for inventory in inventories:
            old = {} if before is None else read_inventory(before.record(inventory))
            for key, assignment in old.items():
                self._assignments.pop(key, None)
                self._keys.pop(assignment.manager, None)
        for inventory in inventories:
            for key, assignment in read_inventory(desired.record(inventory)).items():
                self._assignments[key] = assignment
                self._keys.setdefault(assignment.manager, {})[key] = assignment.provenance
        self._desired = desired
        return self

    def assignment_of(self, key: str) -> Assignment | None:
        """Return a record's manager and provenance, or None if the record is unmanaged."""
        return self._assignments.get(key)

    def manager_of(self, key: str) -> Manager | None:
        """Return the manager of a record, or None if the record is unmanaged."""
        assignment = self.assignment_of(key)
        return None if assignment is None else assignment.manager

    def keys_of(self, manager: Manager) -> frozenset[str]:
        """Return the keys in a manager's inventory, including stale ones."""
        return frozenset(self._keys.get(manager, ()))

    def peers_of(self, manager: Manager) -> Iterator[Manager]:
        """Yield the other managers of the same tenants."""
        return (
            other for other in self._keys if other.tenants == manager.tenants and other != manager
        )

    def disown(self, desired: ConfigState, change: StateChange, intent: Intent) -> StateChange:
        """Return the inventory updates that remove the stale keys of recreated records."""
        created = created_keys(desired, change)
        if not created or intent.assigns_managers:
            return {}
        return self.at(desired).assign(dict.fromkeys(created))

    def assign(self, assignments: Assignments) -> StateChange:
        """Return the inventories to write so that records have the given managers.

        Raises:
            ChangeRefused: An inventory would not fit in one record.
        """
        changed: dict[Manager, dict[str, Provenance]] = {}

        def keys(manager: Manager) -> dict[str, Provenance]:
            if manager not in changed:
                changed[manager] = dict(self._keys.get(manager, {}))
            return changed[manager]

        for key, new in assignments.items():
            old = self.assignment_of(key)
            if old is not None and old != new:
                keys(old.manager).pop(key, None)
            if new is not None and old != new:
                keys(new.manager)[key] = new.provenance
        return {
            manager.inventory_key: _inventory(manager, manager_keys)
            for manager, manager_keys in changed.items()
        }


def created_keys(desired: ConfigState, change: Mapping[str, object]) -> list[str]:
    """Return the keys of the records that a change creates."""
    return [key for key, new in change.items() if is_live(new) and not is_live(desired.record(key))]
