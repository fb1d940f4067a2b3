"""Finds the answers that a zone write changes, including side effects on other names.

Side effects involve names that a wildcard answered, new empty non-terminals, names below a
delegation or DNAME, and aliases of changed names. `*.x` stands for all nonexistent names below x.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import islice

from smartgw_dns.zones.catalog import MAX_ALIAS_STEPS, A, Answer, OwnedRRset, ZoneCatalog
from smartgw_dns.zones.declarations import ADDRESS_TYPES
from smartgw_dns.zones.edits import Change
from smartgw_dns.zones.zone import (
    ASTERISK,
    DNAME,
    GATEWAYS,
    LEADING,
    MAX_NAME_BYTES,
    NS,
    ROOT,
    SOA,
    Entry,
    Match,
    MatchKind,
    Zone,
    label_offsets,
    order,
    parent,
    text_of,
    type_text,
    within,
)

# Larger writes are compared only in part, because each name and type costs two 10 us lookups.
MAX_COMPARED_NAMES = 20_000
MAX_LISTED_DIFFERENCES = 500
# A DNAME that points to itself generates ever longer names.
MAX_REFERRING_NAMES = 1_000
type _Leading = dict[bytes, list[tuple[bytes, int]]]
_HIDDEN = (MatchKind.CUT, MatchKind.DNAME)


class Effect(Enum):
    """Why an answer changes as a side effect of a write."""

    SHADOWED = "wildcard_shadowed"
    CAUGHT = "wildcard_answers"
    EMPTY = "empty_non_terminal"
    GONE = "name_gone"
    OCCLUDED = "occluded"
    UNCOVERED = "uncovered"
    FOLLOWS = "follows"
    MOVED = "other_zone"


_DESCRIPTIONS = {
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
        return f"{question} {_DESCRIPTIONS[self.effect].format(by=text_of(self.by))}"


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
    before: Zone, after: Zone, changes: Sequence[Change], other_zones: ZoneCatalog | None = None
) -> Differences:
    """Return the differences between two versions of a zone.

    Args:
        after: the result of `edits.edit(before, changes)`.
        other_zones: the remaining zones, which may contain alias targets or take over some names.
    """
    zones = other_zones or ZoneCatalog()
    old, new = zones.changed([before]), zones.changed([after])
    written: dict[bytes, set[int]] = {}
    for change in changes:
        written.setdefault(change.owner.lower(), set()).add(change.rdtype)
        if change.rdtype == GATEWAYS:
            written[change.owner.lower()].update(ADDRESS_TYPES)
    kinds = {change.rdtype for change in changes}
    names, complete = _names(before, after, changes)
    own: list[Difference] = []
    others: list[Difference] = []
    for key in sorted(names, key=order)[:MAX_COMPARED_NAMES]:
        name, written_types = names[key], written.get(key, set())
        matches = before.match(key), after.match(key)
        for rdtype in sorted(_types(name, (old, new), written_types, kinds)):
            old_answer, new_answer = old.lookup_wire(name, rdtype), new.lookup_wire(name, rdtype)
            if _comparable(old_answer) == _comparable(new_answer):
                continue
            if rdtype in written_types:
                own.append(
                    Difference(
                        name, rdtype, before=old_answer, after=new_answer, effect=None, by=key
                    )
                )
            else:
                others.append(
                    Difference(name, rdtype, old_answer, new_answer, *_effect(key, *matches))
                )
    complete = complete and len(names) <= MAX_COMPARED_NAMES
    complete = complete and max(len(own), len(others)) <= MAX_LISTED_DIFFERENCES
    return Differences(
        tuple(own[:MAX_LISTED_DIFFERENCES]), tuple(others[:MAX_LISTED_DIFFERENCES]), complete
    )


def _comparable(answer: Answer) -> tuple[object, ...]:
    """Return the part of an answer to compare, omitting the common apex NS and SOA."""
    apexes = {step.zone.origin for step in answer.steps}
    cuts = tuple(owned for owned in answer.authority if owned.owner.lower() not in apexes)
    glue: tuple[OwnedRRset, ...] = answer.additional if cuts else ()
    return answer.rcode, answer.authoritative, answer.answer, cuts, glue


def _names(before: Zone, after: Zone, changes: Sequence[Change]) -> tuple[dict[bytes, bytes], bool]:
    """Return the names whose answers may differ, by key, and whether the list is complete."""
    names: dict[bytes, bytes] = {}
    covers: set[bytes] = set()
    for change in changes:
        key = change.owner.lower()
        names[key] = change.owner
        for name in _created_or_deleted(before, after, change.owner):
            names.setdefault(name.lower(), name)
            _add_below(names, name)
        if change.rdtype == DNAME or (change.rdtype == NS and key != before.origin):
            covers.add(key)
            _add_below(names, change.owner)
    for zone in (before, after) if covers else ():
        for key, entry in zone.entries.items():
            if any(key[at:] in covers for at in label_offsets(key)[1:]):
                names.setdefault(key, entry.owner)
    return names, _add_referrers(names, before, after)


def _created_or_deleted(before: Zone, after: Zone, owner: bytes) -> Iterator[bytes]:
    """Yield the name and its ancestors, if they exist in only one of the two versions."""
    name = owner
    while (before.entries.get(name.lower()) is None) != (after.entries.get(name.lower()) is None):
        yield name
        name = parent(name)


def _add_below(names: dict[bytes, bytes], name: bytes) -> None:
    """Add a wildcard that represents all nonexistent names below this name."""
    if len(name) + len(ASTERISK) <= MAX_NAME_BYTES:
        names.setdefault(ASTERISK + name.lower(), ASTERISK + name)


def _add_referrers(names: dict[bytes, bytes], before: Zone, after: Zone) -> bool:
    """Add the names whose CNAME, DNAME or delegation points to a name already in `names`.

    Return False if there are too many.
    """
    leading: _Leading = {}
    _index(leading, after.leading.items(), after.origin)
    # A record that exists only in the old version belongs to a name that was written.
    old = [(key, entry) for key in names if (entry := before.entries.get(key))]
    _index(leading, old, before.origin)
    limit, fresh = len(names) + MAX_REFERRING_NAMES, list(names)
    # Lookups follow at most this many aliases, plus a delegation at the end.
    for _ in range(MAX_ALIAS_STEPS + 1):
        last, fresh = fresh, []
        for name in _referrers(last, leading):
            key = name.lower()
            if key not in names:
                names[key] = name
                fresh.append(key)
                if len(names) >= limit:
                    return False
    return True


def _referrers(names: Sequence[bytes], leading: _Leading) -> Iterator[bytes]:
    """Yield the names that point to any of `names`."""
    below = {name[len(ASTERISK) :] for name in names if name.startswith(ASTERISK)}
    touched = leading.keys() & set(names)
    for target in leading if below else ():
        if any(target[at:] in below for at in _ancestor_offsets(target)):
            touched.add(target)
    for target in sorted(touched):
        for owner, rdtype in leading[target]:
            if rdtype != DNAME:
                yield owner
            elif len(owner) + len(ASTERISK) <= MAX_NAME_BYTES:
                yield ASTERISK + owner
    for name in names:
        for at in _ancestor_offsets(name):
            for owner, rdtype in leading.get(name[at:], ()):
                if rdtype == DNAME and at + len(owner) <= MAX_NAME_BYTES:
                    yield name[:at] + owner


def _ancestor_offsets(name: bytes) -> Iterator[int]:
    """Yield the offset of each parent in this name."""
    if len(name) > 1:
        yield from label_offsets(name)[1:]
        yield len(name) - 1


def _index(leading: _Leading, entries: Iterable[tuple[bytes, Entry]], origin: bytes) -> None:
    """Index the records that point to other names, mapping each target to owners and types."""
    for key, entry in entries:
        for rrset in entry.rrsets:
            if rrset.rdtype in LEADING and (rrset.rdtype != NS or key != origin):
                for rdata in rrset.rdatas:
                    leading.setdefault(rdata.lower(), []).append((entry.owner, rrset.rdtype))


def _types(
    name: bytes, versions: tuple[ZoneCatalog, ZoneCatalog], written_types: set[int], kinds: set[int]
) -> set[int]:
    """Return the types to compare at a name: existing, reached through aliases, or written."""
    types: set[int] = set()
    for catalog in versions:
        steps = catalog.lookup_wire(name, A).steps
        for step in steps:
            if step.place.fit in (MatchKind.EXACT, MatchKind.WILDCARD):
                types |= {rrset.rdtype for rrset in step.place.entry.rrsets}
            elif step.place.fit is MatchKind.CUT:
                types.add(NS)
        if len(steps) > 1:
            types |= {A, *kinds}
    # Every write increments the serial, so the SOA always differs.
    return ((types | written_types) - ({SOA} - written_types)) or {A}


def _effect(key: bytes, before: Match, after: Match) -> tuple[Effect, bytes]:
    """Return why a write indirectly changes a name's answer, and the entry responsible."""
    old_fit, new_fit = _fit(key, before), _fit(key, after)
    if new_fit in _HIDDEN and (old_fit not in _HIDDEN or len(after.key) < len(before.key)):
        return Effect.OCCLUDED, after.key
    if old_fit in _HIDDEN and (new_fit not in _HIDDEN or len(after.key) > len(before.key)):
        return Effect.UNCOVERED, before.key
    if new_fit is MatchKind.WILDCARD and (old_fit is not new_fit or before.key != after.key):
        return Effect.CAUGHT, after.key
    if old_fit is MatchKind.WILDCARD and new_fit is not old_fit:
        return Effect.SHADOWED, before.key
    if old_fit is not new_fit:
        return (Effect.EMPTY if old_fit is MatchKind.MISSING else Effect.GONE), key
    return Effect.FOLLOWS, key


def _fit(key: bytes, place: Match) -> MatchKind:
    """Return how a name matches. A wildcard stands for the names that it answers."""
    if key.startswith(ASTERISK) and place.fit is MatchKind.EXACT and place.entry.rrsets:
        return MatchKind.WILDCARD
    return place.fit


def compare_zone_presence(
    catalog: ZoneCatalog, before: Zone | None, after: Zone | None
) -> Differences:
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
        zone_questions = {(name.lower(), rdtype) for name, rdtype in _questions(zone, origin)}
        parent_questions = (
            question
            for question in _questions(above, origin)
            if (question[0].lower(), question[1]) not in zone_questions
        )
        others = _differences(
            old, new, questions=parent_questions, effect=Effect.MOVED, by=above.origin
        )
    complete = max(len(own), len(others)) <= MAX_LISTED_DIFFERENCES
    return Differences(
        tuple(own[:MAX_LISTED_DIFFERENCES]), tuple(others[:MAX_LISTED_DIFFERENCES]), complete
    )


def _questions(zone: Zone, origin: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield the names of a zone at or below an origin, each with its types."""
    below = ((key, entry) for key, entry in zone.sorted() if within(key, origin))
    for _, entry in islice(below, MAX_COMPARED_NAMES):
        for rrset in entry.rrsets:
            yield entry.owner, rrset.rdtype


def _differences(
    old: ZoneCatalog,
    new: ZoneCatalog,
    questions: Iterator[tuple[bytes, int]],
    effect: Effect | None,
    by: bytes,
) -> list[Difference]:
    found: list[Difference] = []
    for name, rdtype in questions:
        old_answer, new_answer = old.lookup_wire(name, rdtype), new.lookup_wire(name, rdtype)
        if (old_answer.rcode, old_answer.answer) != (new_answer.rcode, new_answer.answer):
            found.append(
                Difference(name, rdtype, before=old_answer, after=new_answer, effect=effect, by=by)
            )
        if len(found) > MAX_LISTED_DIFFERENCES:
            break
    return found
