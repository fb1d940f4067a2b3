"""Tracks which manager applied each record (contract 16.21).

Each manager has one inventory, which lists the keys of its records. An inventory is stored as an
unreferenced zone part, because older gateways can read such a record and will ignore it.

Deleting a record through its own API endpoint leaves a stale key in the inventory. The key is
removed before anyone else recreates the record, so a manager never takes over a manually created
record.
"""

import json
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from smartgw.features.dns.records import (
    ID_BYTES,
    INVENTORY_ORIGIN,
    MAX_PART_BYTES,
    PARTS,
    ZonePart,
    is_inventory,
    part_key,
    part_name,
)
from smartgw.features.domains.lifecycle import ENDED_STATES
from smartgw.features.domains.records import DomainClaim
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import ChangeRefused, authorship
from smartgw.state.kinds import Record

_MAX_INFLATED_BYTES: Final = 4 << 20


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
    def part_name(self) -> str:
        """The name of the zone part that holds the inventory."""
        identity = json.dumps([self.name, self.tenants]).encode()
        return part_name(sha256(identity).digest()[:ID_BYTES])


Assignments = Mapping[str, Manager | None]
"""Maps record keys to their manager, or to None for unmanaged records."""


def is_live(record: object) -> bool:
    """Return whether a record exists from the user's perspective. Released claims don't."""
    return record is not None and not (
        isinstance(record, DomainClaim) and record.state in ENDED_STATES
    )


def read_inventory(record: object) -> dict[str, Manager]:
    """Return the assignments in a stored inventory. A missing or damaged one is empty."""
    if not isinstance(record, ZonePart):
        return {}
    try:
        fields = json.loads(zlib.decompressobj().decompress(record.content, _MAX_INFLATED_BYTES))
        tenants = None if fields["tenants"] is None else tuple(map(str, fields["tenants"]))
        return dict.fromkeys(map(str, fields["keys"]), Manager(str(fields["manager"]), tenants))
    except (KeyError, TypeError, ValueError, zlib.error):
        return {}


def _inventory(manager: Manager, keys: set[str]) -> Record | None:
    if not keys:
        return None
    fields = {"manager": manager.name, "tenants": manager.tenants, "keys": sorted(keys)}
    text = json.dumps(fields, separators=(",", ":")).encode()
    content = zlib.compress(text)
    if len(content) > MAX_PART_BYTES or len(text) > _MAX_INFLATED_BYTES:
        message = (
            f'Manager "{manager.name}" would have too many records ({len(keys):,}). '
            "Split the files between several managers."
        )
        raise ChangeRefused("too_many_records", message)
    return ZonePart(INVENTORY_ORIGIN, manager.part_name, content)


class Inventories:
    """An index of all inventories, which `at` updates incrementally."""

    def __init__(self) -> None:
        self._desired: ConfigState | None = None
        self._managers: dict[str, Manager] = {}
        self._keys: dict[Manager, set[str]] = {}

    def at(self, desired: ConfigState) -> "Inventories":
        """Update the index to the given state and return `self`."""
        before = self._desired
        changed = (
            desired.listed(PARTS)
            if before is None
            else desired.records.changed_keys(before.records)
        )
        inventories = [*filter(is_inventory, changed)]
        for inventory in inventories:
            old = {} if before is None else read_inventory(before.record(inventory))
            for key, manager in old.items():
                self._managers.pop(key, None)
                self._keys.pop(manager, None)
        for inventory in inventories:
            for key, manager in read_inventory(desired.record(inventory)).items():
                self._managers[key] = manager
                self._keys.setdefault(manager, set()).add(key)
        self._desired = desired
        return self

    def manager_of(self, key: str) -> Manager | None:
        """Return the manager of a record, or None if the record is unmanaged."""
        return self._managers.get(key)

    def keys_of(self, manager: Manager) -> frozenset[str]:
        """Return the keys in a manager's inventory, including stale ones."""
        return frozenset(self._keys.get(manager, ()))

    def peers_of(self, manager: Manager) -> Iterator[Manager]:
        """Yield the other managers of the same tenants."""
        return (
            other for other in self._keys if other.tenants == manager.tenants and other != manager
        )

    def disown(self, desired: ConfigState, change: StateChange) -> StateChange:
        """Return the inventory updates that remove the stale keys of recreated records."""
        author = authorship()
        created = created_keys(desired, change)
        if not created or (author is not None and author.assigns_managers):
            return {}
        return self.at(desired).assign(dict.fromkeys(created))

    def assign(self, assignments: Assignments) -> StateChange:
        """Return the inventories to write so that records have the given managers.

        Raises:
            ChangeRefused: An inventory would not fit in one record.
        """
        changed: dict[Manager, set[str]] = {}

        def keys(manager: Manager) -> set[str]:
            if manager not in changed:
                changed[manager] = set(self.keys_of(manager))
            return changed[manager]

        for key, new in assignments.items():
            old = self.manager_of(key)
            if old is not None and old != new:
                keys(old).discard(key)
            if new is not None and old != new:
                keys(new).add(key)
        return {
            part_key(INVENTORY_ORIGIN, manager.part_name): _inventory(manager, manager_keys)
            for manager, manager_keys in changed.items()
        }


def created_keys(desired: ConfigState, change: Mapping[str, object]) -> list[str]:
    """Return the keys of the records that a change creates."""
    return [key for key, new in change.items() if is_live(new) and not is_live(desired.record(key))]
