"""Tests parsing and validation of cluster lists."""

import contextlib
import json
import math
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw_hosts.ownership.clusters import (
    MAX_BYTES,
    MAX_CLUSTERS,
    ClusterList,
    ClusterListReason,
    ClusterState,
    DirectoryCluster,
    GatewayAddress,
    ListRefused,
    directory_hash,
    owner,
    parse,
    parse_age,
)
from smartgw_hosts.protocol.identity import Identity, PublicKey


def key(number: int) -> PublicKey:
    return Identity.from_seed(number.to_bytes(32, "big")).public_key


def entry(cluster_id: str, number: int, **overrides: Any) -> dict[str, Any]:
    return {
        "id": cluster_id,
        "gateways": [f"https://10.0.0.{number}:8443"],
        "keys": [key(number).text],
        "state": "active",
    } | overrides


def text(*entries: Any, **overrides: Any) -> bytes:
    return json.dumps({"clusters": list(entries)} | overrides).encode()


def parse_error(data: bytes, *, by_hand: bool = False) -> ListRefused:
    with pytest.raises(ListRefused) as caught:
        parse(data, strict=by_hand)
    assert len(str(caught.value)) < 400
    assert str(caught.value).isascii()
    return caught.value


def test_all_cluster_fields_are_parsed() -> None:
    """A cluster list has IDs, gateway URLs, public keys, states, switches and a hash."""
    urls = ["http://[2001:DB8::1]:80/", "http://GW.example-1"]
    found = parse(
        text(
            entry("us", 2, gateways=urls, keys=[key(2).text, key(3).value.hex()], state="draining"),
            entry("eu", 1),
            affinity=False,
        )
    )
    assert found.clusters == (
        DirectoryCluster(
            "eu",
            (GatewayAddress("https://10.0.0.1:8443", "10.0.0.1", 8443),),
            (key(1),),
            ClusterState.ACTIVE,
            plain=False,
        ),
        DirectoryCluster(
            "us",
            (
                GatewayAddress("http://[2001:db8::1]:80", "2001:db8::1", 80),
                GatewayAddress("http://gw.example-1:80", "gw.example-1", 80),
            ),
            (key(2), key(3)),
            ClusterState.DRAINING,
            plain=True,
        ),
    )
    assert (found.affinity, found.failover) == (False, True)
    assert found.voters == ("eu", "us")
    assert found.get("us") == found.clusters[1]
    gateways = [gateway for cluster in found.clusters for gateway in cluster.gateways]
    assert [gateway.is_ip_address for gateway in gateways] == [True, True, False]
    assert found.get("asia") is None


def test_owners_are_those_of_active_and_draining_clusters() -> None:
    """S is the ids listed as active or draining; the hash is over the same ids."""
    found = parse(text(entry("b", 1, state="draining"), entry("c", 2, state="gone"), entry("a", 3)))
    assert found.voters == ("a", "b")
    assert found.directory_hash == directory_hash(["a", "b"])
    for number in range(50):
        for _ in range(2):
            assert found.owner(f"app-{number}") == owner(f"app-{number}", ["a", "b"])


def test_an_empty_list_is_valid_and_has_no_owners() -> None:
    """A valid empty list means that the owner is unknown."""
    gone = {"id": "a", "gateways": [], "keys": [], "state": "gone"}
    for data in (text(), text(gone)):
        found = parse(data)
        assert found.voters == ()
        assert found.owner("shop") is None


LISTS = st.lists(st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_-]{0,8}", fullmatch=True), unique=True)


@given(LISTS, st.booleans(), st.booleans(), st.randoms())
def test_serialized_list_round_trips(
    ids: list[str], affinity: bool, failover: bool, random: Any
) -> None:
    """Validators and hosts share one format, and order does not matter."""
    states = list(ClusterState)
    entries = [
        entry(cluster_id, number, gateways=[f"http://gw:{number}"], state=random.choice(states))
        for number, cluster_id in enumerate(ids, 1)
    ]
    found = parse(text(*entries, affinity=affinity, failover=failover))
    assert parse(found.text(), strict=True) == found
    random.shuffle(entries)
    assert parse(text(*entries, affinity=affinity, failover=failover)).text() == found.text()


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", ClusterListReason.NOT_JSON),
        (b"<html>502</html>", ClusterListReason.NOT_JSON),
        (b"[]", ClusterListReason.NOT_JSON),
        (b'{"clusters": [], "clusters": []}', ClusterListReason.NOT_JSON),
        (b"[" * 100_000, ClusterListReason.NOT_JSON),
        (b"{}", ClusterListReason.MALFORMED),
        (b'{"clusters": {}}', ClusterListReason.MALFORMED),
        (b'{"clusters": [7]}', ClusterListReason.MALFORMED),
        (b" " * MAX_BYTES + b"{}", ClusterListReason.TOO_LARGE),
        ('{"clusters": [], "note": "é"}'.encode(), ClusterListReason.NOT_ASCII),
        (text(*({} for _ in range(MAX_CLUSTERS + 1))), ClusterListReason.TOO_LARGE),
        (
            # With explicit ports, the serialized list is longer than the input.
            text(
                *(
                    entry(f"c{n}", n, gateways=[f"https://g{n}-{m}" for m in range(64)])
                    for n in range(1, 200)
                )
            ).replace(b" ", b""),
            ClusterListReason.TOO_LARGE,
        ),
        (text(entry("a", 1), affinity="yes"), ClusterListReason.MALFORMED),
        (text(entry("a", 1), failover=None), ClusterListReason.MALFORMED),
        (text(entry("a", 1), directory_hash="0" * 16), ClusterListReason.WRONG_HASH),
        (text(entry("a", 1), directory_hash=7), ClusterListReason.WRONG_HASH),
        (text(entry("a", 1), entry("a", 2)), ClusterListReason.DUPLICATE),
        (text(entry("a", 1), entry("b", 1, keys=[key(2).text])), ClusterListReason.DUPLICATE),
        (text(entry("a", 1), entry("b", 2, keys=[key(1).text])), ClusterListReason.DUPLICATE),
        (text(entry("a", 1, keys=[key(1).text, key(1).value.hex()])), ClusterListReason.DUPLICATE),
        (
            text(entry("a", 1, gateways=["https://g", "https://G:443/"])),
            ClusterListReason.DUPLICATE,
        ),
    ],
    ids=lambda value: (
        str(value) if isinstance(value, ClusterListReason) else value[:40].decode("latin-1")
    ),
)
def test_a_list_is_refused_as_a_whole(data: bytes, reason: ClusterListReason) -> None:
    """Malformed, duplicate, oversized or non-ASCII lists are refused as a whole."""
    assert parse_error(data).reason is reason


@pytest.mark.parametrize(
    "overrides",
    [
        {"id": "a.b"},
        {"id": "a*"},
        {"id": "é"},
        {"id": "x" * 65},
        {"id": None},
        {"id": ""},
        {"state": "down"},
        {"state": None},
        {"state": ["active"]},
        {"keys": []},
        {"keys": "ed25519:x"},
        {"keys": ["ed25519:x"]},
        {"keys": [7]},
        {"keys": [bytes(32).hex()]},
        {"keys": [key(n).text for n in range(1, 4)]},
        {"gateways": []},
        {"gateways": None},
        {"gateways": [f"https://g{n}" for n in range(65)]},
        {"gateways": ["https://a", "http://b"]},
        {"gateways": ["ftp://a"]},
        {"gateways": ["https://a:0"]},
        {"gateways": ["https://a:65536"]},
        {"gateways": ["https://a/path"]},
        {"gateways": ["https://a?x"]},
        {"gateways": ["https://u:p@a"]},
        {"gateways": ["https://a b"]},
        {"gateways": ["https://-a"]},
        {"gateways": ["https://a..b"]},
        {"gateways": ["https://127.1"]},
        {"gateways": ["https://010.0.0.1"]},
        {"gateways": ["https://0x7f000001"]},
        {"gateways": ["https://10.0.0.1."]},
        {"gateways": ["https://gw.1"]},
        {"gateways": ["https://[::1%25lo]"]},
        {"gateways": ["https://[1.2.3.4]"]},
        {"gateways": ["https://\u212b.example"]},
        {"gateways": [""]},
    ],
    ids=str,
)
def test_a_malformed_cluster_refuses_the_list(overrides: dict[str, Any]) -> None:
    """The error gives the location, and no part of the list is applied."""
    error = parse_error(text(entry("good", 1), entry("bad", 2) | overrides))
    assert error.reason is ClusterListReason.MALFORMED
    assert str(error).startswith("clusters[1]")


def test_missing_field_rejects_the_list() -> None:
    """Missing field rejects the list."""
    for name in ("id", "gateways", "keys", "state"):
        incomplete = entry("a", 1)
        del incomplete[name]
        assert parse_error(text(incomplete)).reason is ClusterListReason.MALFORMED


def test_unknown_fields_are_rejected_only_in_files() -> None:
    """Typos in a file are caught, but newer validators may add fields."""
    error = parse_error(text(entry("a", 1), afinity=False), by_hand=True)
    assert "'afinity': unknown" in str(error)
    error = parse_error(text(entry("a", 1, weigth=1)), by_hand=True)
    assert str(error).startswith("clusters[0].'weigth': unknown")
    assert parse(text(entry("a", 1, region="fra"), age=3)).voters == ("a",)


@given(st.binary(max_size=300))
def test_any_bytes_are_a_list_or_refused(data: bytes) -> None:
    """Arbitrary bytes are parsed or rejected cleanly."""
    with contextlib.suppress(ListRefused):
        assert isinstance(parse(data), ClusterList)


def test_the_cache_of_owners_is_bounded() -> None:
    """Owners are cached for every route, and the cache cannot grow for ever."""
    found = parse(text(entry("a", 1), entry("b", 2)))
    found._owners.max_bytes = 1_400
    for number in range(100):
        assert found.owner(f"app-{number}") == owner(f"app-{number}", ["a", "b"])
        assert len(found._owners.entries) <= 8


def test_a_list_is_served_in_its_documented_form() -> None:
    document = {
        "directory_hash": directory_hash(["a"]),
        "affinity": False,
        "failover": False,
        "clusters": [entry("a", 1)],
    }
    served = parse(json.dumps(document).encode(), strict=True).text()
    assert served == json.dumps(document).replace(" ", "").encode()


@pytest.mark.parametrize(
    ("header", "age"), [(None, 0), ("17", 17), ("-1", math.inf), ("1e3", math.inf)]
)
def test_a_list_with_an_invalid_age_is_never_fresh(header: str | None, age: float) -> None:
    assert parse_age(header) == age


def test_a_list_may_reach_its_limits() -> None:
    gone = [{"id": f"c{n}", "gateways": [], "keys": [], "state": "gone"} for n in range(256)]
    assert len(parse(text(*gone).ljust(MAX_BYTES)).clusters) == MAX_CLUSTERS
    assert parse(text(entry("a", 1, gateways=[f"https://{'x' * 63}.example."])))
    too_long = text(entry("a", 1, gateways=[f"https://{'x' * 64}.example"]))
    assert parse_error(too_long).reason is ClusterListReason.MALFORMED
