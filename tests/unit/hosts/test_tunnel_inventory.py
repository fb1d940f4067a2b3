"""The messages with which an agent lists its containers."""

import json

import pytest

from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.tunnel.inventory import (
    MAX_CONTAINERS,
    MAX_INVENTORY_BYTES,
    MAX_PROBLEMS,
    ContainerEntry,
    ContainerProblem,
    InventoryMessage,
    Poll,
    container_host_id,
    container_name,
    encode_inventory,
    encode_poll,
    read_inventory,
    read_poll,
    split_host_id,
)

GOOD = {"name": "good", "app": "shop"}


def test_an_inventory_survives_encoding() -> None:
    entry = ContainerEntry(
        name="shop-1",
        app="shop",
        source="container shop-1",
        version="2.0",
        weight=7,
        region="eu",
        http2=True,
        hostnames=("shop.example",),
        deployment="canary",
        unready_reason="app_unhealthy",
    )
    inventory = InventoryMessage(3, (entry,), (ContainerProblem("container x", "no port"),))
    assert read_inventory(encode_inventory(inventory)) == (inventory, ())


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "a.b"},
        {"name": "a\r\nb"},
        {"name": "good"},
        {"app": ""},
        {"weight": 0},
        {"weight": True},
        {"http2": 1},
        {"version": "x" * 65},
        {"region": "\x1b"},
        {"deployment": "a b"},
        {"hostnames": "shop.example"},
        {"hostnames": [[]]},
        {"hostnames": ["a"] * 17},
    ],
)
def test_an_invalid_entry_affects_only_itself(fields: dict[str, object]) -> None:
    bad = {"name": "bad", "app": "shop", "source": "container\nbad", **fields}
    data = json.dumps({"version": 1, "containers": [GOOD, bad, 7]}).encode()
    inventory, invalid = read_inventory(data)
    assert [entry.name for entry in inventory.containers] == ["good"]
    assert [problem.source for problem in invalid] == ["container?bad", "container 3"]
    assert next(iter(fields)) in invalid[0].message


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[]",
        b'{"version": 0}',
        b'{"version": 1, "containers": {}}',
        json.dumps({"version": 1, "containers": [GOOD] * (MAX_CONTAINERS + 1)}).encode(),
        b'{"version": 1}' + b" " * MAX_INVENTORY_BYTES,
    ],
    ids=["empty", "list", "version", "containers", "count", "size"],
)
def test_an_invalid_message_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"JSON|must be|larger"):
        read_inventory(data)


@pytest.mark.parametrize("hostnames", [0, 16])
def test_containers_beyond_the_limits_become_a_problem(hostnames: int) -> None:
    names = tuple(f"{number}{'x' * 200}" for number in range(hostnames))
    entries = [ContainerEntry(f"c{n}", "shop", hostnames=names) for n in range(MAX_CONTAINERS + 1)]
    inventory, invalid = read_inventory(encode_inventory(InventoryMessage(1, tuple(entries))))
    assert len(inventory.containers) > 500
    assert not invalid
    assert "too many containers" in inventory.problems[0].message


def test_a_poll_is_bounded() -> None:
    rejected = (ContainerProblem('"' * 9_999, '"' * 9_999),) * 999
    poll = read_poll(encode_poll(Poll(5, rejected)))
    assert (poll.version, len(poll.rejected)) == (5, MAX_PROBLEMS)


def test_any_text_becomes_a_distinct_valid_name() -> None:
    texts = ["a-b", "a.b", "a/b", "_", "", "é", "x" * 99, "x" * 100]
    names = [check_id("name", container_name(text)) for text in texts]
    assert names[0] == "a-b"
    assert len(set(names)) == len(texts)


def test_a_container_cannot_have_the_id_of_an_enrolled_host() -> None:
    host_id = container_host_id("node", "shop-1")
    assert split_host_id(host_id) == ("node", "shop-1")
    with pytest.raises(ValueError, match="must be 1 to 64 letters"):
        check_id("host id", host_id)


def test_the_fullest_inventory_that_an_agent_can_send_is_valid() -> None:
    entries = tuple(
        ContainerEntry(
            name=f"c{number}",
            app="a",
            source="s",
            version="," * 20,
            region="r",
            http2=True,
            hostnames=tuple("abcdefghijklmnop"),
            deployment="d",
            unready_reason="app_unhealthy",
        )
        for number in range(MAX_CONTAINERS)
    )
    inventory = InventoryMessage(1, entries)
    assert read_inventory(encode_inventory(inventory)) == (inventory, ())
