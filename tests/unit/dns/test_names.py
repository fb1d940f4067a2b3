"""Tests domain names in wire format."""

import dns.name
import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_dns.zones.records import RecordRefused, read_name
from smartgw_dns.zones.zone import label_offsets, name_of, order, parent, text_of, wire_of, within

LABELS = st.lists(st.binary(min_size=1, max_size=63), max_size=3)
NAMES = LABELS.map(lambda labels: dns.name.Name([*labels, b""]))


@given(NAMES, NAMES)
def test_wire_format_matches_dnspython(first: dns.name.Name, second: dns.name.Name) -> None:
    """Names may contain any octets; case is preserved but ignored."""
    wire = wire_of(first)
    assert wire == first.to_wire()
    assert name_of(wire).labels == first.labels
    assert text_of(wire) == first.to_text()
    assert dns.name.from_text(text_of(wire)).labels == first.labels
    assert (wire_of(first).lower() == wire_of(second).lower()) == (first == second)
    assert within(wire_of(first).lower(), wire_of(second).lower()) == first.is_subdomain(second)
    assert (order(wire_of(first).lower()) < order(wire_of(second).lower())) == (first < second)
    assert len(label_offsets(wire)) == len(first) - 1
    if first != dns.name.root:
        assert name_of(parent(wire)) == first.parent()


@given(NAMES, NAMES)
def test_within_respects_label_boundaries(first: dns.name.Name, second: dns.name.Name) -> None:
    """A matching byte suffix does not make a name a subdomain."""
    octets = wire_of(second)[:-1]
    if 0 < len(octets) < 60:
        inside = wire_of(dns.name.Name([b"x" + octets, b""]))
        assert not within(inside, wire_of(second))


def test_a_relative_name_has_no_wire_form() -> None:
    """A name in a zone is absolute."""
    with pytest.raises(ValueError, match="not absolute"):
        wire_of(dns.name.from_text("a", None))


def test_plain_names_have_the_limits_of_any_other() -> None:
    longest = f"{'a' * 63}." * 3 + f"{'B' * 61}."
    for text in (longest, "*._a-b.example.", "."):
        assert read_name(text) == dns.name.from_text(text).to_wire()
        assert text_of(read_name(text)) == text
    for text in (longest[:-1] + "b.", f"{'a' * 64}.", "a..", "a", "a.\n"):
        with pytest.raises(RecordRefused):
            read_name(text)
