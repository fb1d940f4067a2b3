"""Finds records by a name that they mention, such as their tenant, without reading the others.

A kind declares its lookups in `Kind.lookups`, and `ConfigState.find` answers them. The tables are
part of each version of the state, and a change updates them in time proportional to its size.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Final, Protocol

from smartgw.base.persistent_map import MapBuilder, PersistentMap


class Lookup:
    """Identifies one way to find records. Several kinds can support the same lookup."""


BY_TENANT: Final = Lookup()
"""By each of `Kind.tenants`. Records that inherit their tenant from an app are found `BY_APP`."""
BY_APP: Final = Lookup()
"""By the ID of each app that a record belongs to, or names as one that it is valid for."""
BY_LABEL: Final = Lookup()
"""By each label, as `KEY=VALUE`."""
BY_CREATOR: Final = Lookup()
"""Valid credentials of any kind, under the prefix "", by `Creator.tokens` and lowercase name."""

_MAX_TUPLE: Final = 1_024
"""A longer list of keys becomes a map, so that adding a key never copies all the others."""

type _Keys = str | tuple[str, ...] | PersistentMap[str, None]
"""Most names have a single record, whose key then needs no container."""
type _TableId = tuple[Lookup, str]


class Keys(Protocol):
    """Strings that can be counted in constant time."""

    def __iter__(self) -> Iterator[str]: ...

    def __len__(self) -> int: ...


class LookupTables:
    """The keys of the records, by lookup, kind prefix and name. Immutable."""

    __slots__ = ("tables",)

    def __init__(self, tables: Mapping[_TableId, PersistentMap[str, _Keys]] | None = None) -> None:
        self.tables: Final = tables or {}

    def keys(self, lookup: Lookup, prefix: str, name: str) -> Keys:
        """Return the keys that are listed under a name, in arbitrary order."""
        table = self.tables.get((lookup, prefix))
        keys = None if table is None else table.get(name)
        return (keys,) if isinstance(keys, str) else keys or ()

    def names(self, lookup: Lookup, prefix: str) -> Keys:
        """Return the names that have at least one key, in arbitrary order."""
        return self.tables.get((lookup, prefix)) or ()


class LookupBuilder:
    """Collects changes for the next version of the tables."""

    def __init__(self, base: LookupTables) -> None:
        self._base = base
        self._tables: dict[_TableId, MapBuilder[str, _Keys]] = {}
        self._large: dict[tuple[_TableId, str], MapBuilder[str, None]] = {}

    def move(self, table: _TableId, key: str, old: Collection[str], new: Collection[str]) -> None:
        """List a key under the `new` names. `old` must be the names that it is listed under."""
        if old == new or not (old or new):
            return
        if table not in self._tables:
            self._tables[table] = (self._base.tables.get(table) or PersistentMap()).edit()
        added = set(new)
        if old:
            for name in set(old) - added:
                self._remove(table, name, key)
            added.difference_update(old)
        for name in added:
            self._add(table, name, key)

    def done(self) -> LookupTables:
        """Return the new tables. Do not use the builder afterward."""
        if not self._tables:
            return self._base
        for (table, name), builder in self._large.items():
            if keys := builder.done():
                self._tables[table].put(name, keys)
            else:
                self._tables[table].drop(name)
        changed = {table: builder.done() for table, builder in self._tables.items()}
        return LookupTables({**self._base.tables, **changed})

    def _add(self, table: _TableId, name: str, key: str) -> None:
        names = self._tables[table]
        keys = names.get(name)
        if keys is None:
            names.put(name, key)
        elif isinstance(keys, str):
            names.put(name, (keys, key))
        elif isinstance(keys, PersistentMap):
            self._edit(table, name, keys).put(key, None)
        elif len(keys) < _MAX_TUPLE:
            names.put(name, (*keys, key))
        else:
            empty: PersistentMap[str, None] = PersistentMap()
            names.put(name, empty)
            self._edit(table, name, empty).put_new((*keys, key), None)

    def _remove(self, table: _TableId, name: str, key: str) -> None:
        names = self._tables[table]
        keys = names.get(name)
        if isinstance(keys, PersistentMap):
            self._edit(table, name, keys).drop(key)
        elif isinstance(keys, tuple):
            position = keys.index(key)
            rest = keys[:position] + keys[position + 1 :]
            names.put(name, rest[0] if len(rest) == 1 else rest)
        else:
            names.drop(name)

    def _edit(
        self, table: _TableId, name: str, keys: PersistentMap[str, None]
    ) -> MapBuilder[str, None]:
        if (table, name) not in self._large:
            self._large[table, name] = keys.edit()
        return self._large[table, name]
