"""Finds the answers that a zone write changes, including side effects on other names.

Side effects involve names that a wildcard answered, new empty non-terminals, names below a
delegation or DNAME, and aliases of changed names. `*.x` stands for all nonexistent names below x.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import islice

from smartgw_dns.zones.catalog import MOST_STEPS, A, Answer, Catalog, Owned
from smartgw_dns.zones.edits import Change
from smartgw_dns.zones.zone import (
    ASTERISK,
    DNAME,
    LEADING,
    LONGEST,
    NS,
    ROOT,
    SOA,
    Entry,
    Fit,
    Match,
    Zone,
    order,
    parent,
    starts,
    text_of,
    type_text,
    within,
)

# Larger writes are compared only in part, because each name and type costs two 10 us lookups.
MOST_NAMES = 20_000
MOST_LISTED = 500
# A DNAME that points to itself generates ever longer names.
MOST_LED = 1_000
_Leading = dict[bytes, list[tuple[bytes, int]]]
_HIDDEN = (Fit.CUT, Fit.DNAME)


class Effect(Enum):
    """Why an answer changes as a side effect of a write. The API exposes the value."""

    SHADOWED = "wildcard_shadowed"
    CAUGHT = "wildcard_answers"
    EMPTY = "empty_non_terminal"
    GONE = "name_gone"
    OCCLUDED = "occluded"
    UNCOVERED = "uncovered"
    FOLLOWS = "follows"
    MOVED = "other_zone"


_WORDS = {
    Effect.SHADOWED: "is no longer answered by {by}",
    Effect.CAUGHT: "is now answered by {by}",
    Effect.EMPTY: "now exists without records, because there is a name below it",
    Effect.GONE: "no longer exists, because no names remain below it",
    Effect.OCCLUDED: "is now hidden by the delegation or DNAME at {by}",
    Effect.UNCOVERED: "is no longer hidden by the delegation or DNAME at {by}",
    Effect.FOLLOWS: "points to a name that changes",
    Effect.MOVED: "moves into or out of the zone {by}",
}


@dataclass(frozen=True, slots=True)
class Difference:
    """The answer to one question before and after a write.

    Attributes:
        name: in wire format. `*.x` stands for all names below x that do not exist.
        rdtype: type code.
        before, after: the answers.
        effect: why the answer changes, None if the write sets these records.
        by: key of the wildcard, delegation or DNAME that causes the effect.
    """

    name: bytes
    rdtype: int
    before: Answer
    after: Answer
    effect: Effect | None
    by: bytes

    def __str__(self) -> str:
        question = f"{text_of(self.name)} {type_text(self.rdtype)}"
        if self.effect is None:
            return f"{question} is set by this change"
        return f"{question} {_WORDS[self.effect].format(by=text_of(self.by))}"


@dataclass(frozen=True, slots=True)
class Differences:
    """All effects of a write, in canonical order of names.

    Attributes:
        own: the answers that the write sets.
        others: answers of other names, or of other types at the same names.
        complete: all effects are included. Large writes are only partly compared.
    """

    own: tuple[Difference, ...]
    others: tuple[Difference, ...]
    complete: bool


def compare(
    before: Zone, after: Zone, changes: Sequence[Change], around: Catalog | None = None
) -> Differences:
    """Return the differences between two versions of a zone.

    Args:
        after: the result of `edits.edit(before, changes)`.
        around: the other zones, which aliases may lead to, and which have their own names.
    """
    zones = around or Catalog()
    old, new = zones.changed([before]), zones.changed([after])
    written: dict[bytes, set[int]] = {}
    for change in changes:
        written.setdefault(change.owner.lower(), set()).add(change.rdtype)
    kinds = {change.rdtype for change in changes}
    names, complete = _names(before, after, changes)
    own: list[Difference] = []
    others: list[Difference] = []
    for key in sorted(names, key=order)[:MOST_NAMES]:
        name, set_here = names[key], written.get(key, set())
        places = before.place(key), after.place(key)
        for rdtype in sorted(_types(name, (old, new), set_here, kinds)):
            one, two = old.lookup_wire(name, rdtype), new.lookup_wire(name, rdtype)
            if _essence(one) == _essence(two):
                continue
            if rdtype in set_here:
                own.append(Difference(name, rdtype, before=one, after=two, effect=None, by=key))
            else:
                others.append(Difference(name, rdtype, one, two, *_effect(key, *places)))
    complete = complete and len(names) <= MOST_NAMES
    complete = complete and max(len(own), len(others)) <= MOST_LISTED
    return Differences(tuple(own[:MOST_LISTED]), tuple(others[:MOST_LISTED]), complete)


def _essence(answer: Answer) -> tuple[object, ...]:
    """Return the part of an answer to compare, omitting the common apex NS and SOA."""
    apexes = {step.zone.origin for step in answer.steps}
    cuts = tuple(owned for owned in answer.authority if owned.owner.lower() not in apexes)
    glue: tuple[Owned, ...] = answer.additional if cuts else ()
    return answer.rcode, answer.authoritative, answer.answer, cuts, glue


def _names(before: Zone, after: Zone, changes: Sequence[Change]) -> tuple[dict[bytes, bytes], bool]:
    """Return the names whose answers may differ, by key, and whether the list is complete."""
    names: dict[bytes, bytes] = {}
    covers: set[bytes] = set()
    for change in changes:
        key = change.owner.lower()
        names[key] = change.owner
        for name in _made_or_gone(before, after, change.owner):
            names.setdefault(name.lower(), name)
            _add_below(names, name)
        if change.rdtype == DNAME or (change.rdtype == NS and key != before.origin):
            covers.add(key)
            _add_below(names, change.owner)
    for zone in (before, after) if covers else ():
        for key, entry in zone.entries.items():
            if any(key[at:] in covers for at in starts(key)[1:]):
                names.setdefault(key, entry.owner)
    return names, _add_leading(names, before, after)


def _made_or_gone(before: Zone, after: Zone, owner: bytes) -> Iterator[bytes]:
    """Yield this name and those above it that exist in only one version."""
    name = owner
    while (before.entries.get(name.lower()) is None) != (after.entries.get(name.lower()) is None):
        yield name
        name = parent(name)


def _add_below(names: dict[bytes, bytes], name: bytes) -> None:
    """Add all names below this one that do not exist."""
    if len(name) + len(ASTERISK) <= LONGEST:
        names.setdefault(ASTERISK + name.lower(), ASTERISK + name)


def _add_leading(names: dict[bytes, bytes], before: Zone, after: Zone) -> bool:
    """Add the names whose CNAME, DNAME or delegation points to a name already in `names`.

    Return False if there are too many.
    """
    leading: _Leading = {}
    _index(leading, after.leading.items(), after.origin)
    # A record that exists only in the old version belongs to a name that was written.
    old = [(key, entry) for key in names if (entry := before.entries.get(key))]
    _index(leading, old, before.origin)
    most, fresh = len(names) + MOST_LED, list(names)
    # Lookups follow at most this many aliases, plus a delegation at the end.
    for _ in range(MOST_STEPS + 1):
        last, fresh = fresh, []
        for name in _led(last, leading):
            key = name.lower()
            if key not in names:
                names[key] = name
                fresh.append(key)
                if len(names) >= most:
                    return False
    return True


def _led(names: Sequence[bytes], leading: _Leading) -> Iterator[bytes]:
    """Yield the names that point to any of `names`."""
    below = {name[len(ASTERISK) :] for name in names if name.startswith(ASTERISK)}
    touched = leading.keys() & set(names)
    for target in leading if below else ():
        if any(target[at:] in below for at in _above(target)):
            touched.add(target)
    for target in sorted(touched):
        for owner, rdtype in leading[target]:
            if rdtype != DNAME:
                yield owner
            elif len(owner) + len(ASTERISK) <= LONGEST:
                yield ASTERISK + owner
    for name in names:
        for at in _above(name):
            for owner, rdtype in leading.get(name[at:], ()):
                if rdtype == DNAME and at + len(owner) <= LONGEST:
                    yield name[:at] + owner


def _above(name: bytes) -> Iterator[int]:
    """Yield the offset of each parent in this name."""
    if len(name) > 1:
        yield from starts(name)[1:]
        yield len(name) - 1


def _index(leading: _Leading, entries: Iterable[tuple[bytes, Entry]], origin: bytes) -> None:
    """Add the records that lead to other names: owner and type by the key of the target."""
    for key, entry in entries:
        for rrset in entry.rrsets:
            if rrset.rdtype in LEADING and (rrset.rdtype != NS or key != origin):
                for rdata in rrset.rdatas:
                    leading.setdefault(rdata.lower(), []).append((entry.owner, rrset.rdtype))


def _types(
    name: bytes, versions: tuple[Catalog, Catalog], set_here: set[int], kinds: set[int]
) -> set[int]:
    """Return the types to compare at a name: existing, reached through aliases, or written."""
    types: set[int] = set()
    for catalog in versions:
        steps = catalog.lookup_wire(name, A).steps
        for step in steps:
            if step.place.fit in (Fit.EXACT, Fit.WILDCARD):
                types |= {rrset.rdtype for rrset in step.place.entry.rrsets}
            elif step.place.fit is Fit.CUT:
                types.add(NS)
        if len(steps) > 1:
            types |= {A, *kinds}
    # Every write increments the serial, so the SOA always differs.
    return ((types | set_here) - ({SOA} - set_here)) or {A}


def _effect(key: bytes, before: Match, after: Match) -> tuple[Effect, bytes]:
    """Return why the answer of an unwritten name changes, and the entry that causes it."""
    was, now = _fit(key, before), _fit(key, after)
    if now in _HIDDEN and (was not in _HIDDEN or len(after.key) < len(before.key)):
        return Effect.OCCLUDED, after.key
    if was in _HIDDEN and (now not in _HIDDEN or len(after.key) > len(before.key)):
        return Effect.UNCOVERED, before.key
    if now is Fit.WILDCARD and (was is not now or before.key != after.key):
        return Effect.CAUGHT, after.key
    if was is Fit.WILDCARD and now is not was:
        return Effect.SHADOWED, before.key
    if was is not now:
        return (Effect.EMPTY if was is Fit.MISSING else Effect.GONE), key
    return Effect.FOLLOWS, key


def _fit(key: bytes, place: Match) -> Fit:
    """Return how a name matches. A wildcard stands for the names that it answers."""
    if key.startswith(ASTERISK) and place.fit is Fit.EXACT and place.entry.rrsets:
        return Fit.WILDCARD
    return place.fit


def compare_whole(catalog: Catalog, before: Zone | None, after: Zone | None) -> Differences:
    """Return the effects of a new or a deleted zone.

    Args:
        catalog: all zones, with or without this one.
        before, after: the zone. One of them is None.
    """
    zone = before or after
    assert zone is not None
    origin = zone.origin
    old = catalog.changed([before]) if before else catalog.changed([], [origin])
    new = catalog.changed([after]) if after else catalog.changed([], [origin])
    own = _differences(old, new, questions=_questions(zone, origin), effect=None, by=origin)
    above = (old if after else new).find(origin, SOA) if origin != ROOT else None
    others: list[Difference] = []
    if above is not None:
        there = {(name.lower(), rdtype) for name, rdtype in _questions(zone, origin)}
        asked = (one for one in _questions(above, origin) if (one[0].lower(), one[1]) not in there)
        others = _differences(old, new, questions=asked, effect=Effect.MOVED, by=above.origin)
    complete = max(len(own), len(others)) <= MOST_LISTED
    return Differences(tuple(own[:MOST_LISTED]), tuple(others[:MOST_LISTED]), complete)


def _questions(zone: Zone, origin: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield the names of a zone at or below an origin, each with its types."""
    below = ((key, entry) for key, entry in zone.sorted() if within(key, origin))
    for _, entry in islice(below, MOST_NAMES):
        for rrset in entry.rrsets:
            yield entry.owner, rrset.rdtype


def _differences(
    old: Catalog,
    new: Catalog,
    questions: Iterator[tuple[bytes, int]],
    effect: Effect | None,
    by: bytes,
) -> list[Difference]:
    found: list[Difference] = []
    for name, rdtype in questions:
        one, two = old.lookup_wire(name, rdtype), new.lookup_wire(name, rdtype)
        if (one.rcode, one.answer) != (two.rcode, two.answer):
            found.append(Difference(name, rdtype, before=one, after=two, effect=effect, by=by))
        if len(found) > MOST_LISTED:
            break
    return found
