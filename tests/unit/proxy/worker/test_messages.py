"""Tests the messages between the control process and its workers."""

from functools import partial
from typing import cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smartgw.features.apps.queries import routing_update
from smartgw.features.apps.records import register
from smartgw.proxy.worker.channel import FrameDecoder, Publication, encode
from smartgw.proxy.worker.topics import APPS, HOSTS, PART_BYTES, partition
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw.routing.table import AppUpdate, HostUpdate
from smartgw.state.config_state import ConfigState, Draft, KeyValueEntry
from smartgw.state.kinds import encode as encode_record
from smartgw.state.kinds import key_of
from smartgw_hosts.ownership.clusters import MAX_BYTES, parse
from tests.support.gateways.gateway import identity_of
from tests.support.services.directory_server import cluster_key, entry, list_text

KEY = identity_of("host").public_key


def round_trip[T](value: T) -> T:
    """Return a published value as the other process receives it."""
    (publication,) = FrameDecoder().feed(encode(Publication("topic", value)))
    assert isinstance(publication, Publication)
    return cast("T", publication.value)


def host(host_id: str, *apps: str, cut: bool = False) -> HostUpdate:
    return HostUpdate(
        host_id, "http://10.0.0.1:80", KEY, apps, 100, not cut, cut, apps[1:], http2=cut
    )


@given(st.lists(st.dictionaries(st.text(), st.text()), max_size=5), st.data())
def test_messages_survive_any_split(parts: list[dict[str, str]], data: st.DataObject) -> None:
    """Messages survive any split."""
    messages = [Publication("x", part) for part in parts]
    stream = b"".join(map(encode, messages))
    frames, got, offset = FrameDecoder(), [], 0
    while offset < len(stream):
        size = data.draw(st.integers(1, len(stream) - offset))
        got += frames.feed(stream[offset : offset + size])
        offset += size
    assert got == messages


@given(
    st.dictionaries(
        st.text("abc", min_size=1),
        st.tuples(st.lists(st.text(max_size=40), max_size=20), st.booleans()),
        max_size=80,
    ),
    st.sets(st.text("xyz", min_size=1), max_size=20),
)
def test_host_updates_round_trip(
    hosts: dict[str, tuple[list[str], bool]], removed_ids: set[str]
) -> None:
    """A worker receives every host change and the apps allowed on it."""
    known = {name: host(name, *apps, cut=cut) for name, (apps, cut) in hosts.items()}
    updates, removed = [], []
    for part in HOSTS.split([*known, *removed_ids], known.get):
        part_updates, part_removed = partition(round_trip(part))
        updates += part_updates
        removed += part_removed
    assert updates == list(known.values())
    assert set(removed) == removed_ids


def test_many_hosts_are_many_messages() -> None:
    """A large table is sent in small parts so that it does not block traffic."""
    known = {f"h{n}": host(f"h{n}", f"app-{n}") for n in range(5_000)}
    messages = list(HOSTS.split(known, known.get))
    assert (
        max(len(encode(Publication(HOSTS.name, message))) for message in messages) < 2 * PART_BYTES
    )
    assert sum(len(message) for message in messages) == 5_000


@pytest.mark.parametrize(
    "view",
    [
        ClusterView(Mode.NONE, "c1"),
        ClusterView(Mode.UNKNOWN, "c1", None, {"c2": (cluster_key(2),)}),
        ClusterView(Mode.UNKNOWN, "c1", parse(list_text())),
        ClusterView(
            Mode.GRACE,
            "c1",
            parse(list_text("c1", entry("c2", 2, state="draining"), affinity=False)),
            {"c2": (cluster_key(2), cluster_key(3))},
        ),
    ],
    ids=lambda view: f"{view.mode}",
)
def test_cluster_view_round_trips(view: ClusterView) -> None:
    """Workers get the control process's view, including the trusted keys."""
    assert round_trip(view) == view


def test_the_largest_list_of_clusters_passes() -> None:
    """Any accepted list fits in a message, even with default ports added."""
    urls = [[f"https://g{n}-{m}.example" for m in range(37)] for n in range(205)]
    entries = [entry(f"c{n}", n, gateways=urls[n]) for n in range(205)]
    data = list_text(*entries).replace(b", ", b",").replace(b": ", b":")
    assert MAX_BYTES * 0.8 < len(data) <= MAX_BYTES
    view = ClusterView(Mode.FRESH, "c1", parse(data))
    assert round_trip(view) == view


def test_registered_apps_come_in_parts() -> None:
    """Workers receive the shared state in parts, so a large table blocks none of them."""
    apps = [
        register(app_id=f"app {n}", hostnames=[f"{w}.app-{n}.example" for w in ("a", "b", "c")])
        for n in range(1000)
    ]
    apps.append(
        register(
            app_id="shop",
            label="store",
            state="suspended",
            origins=["https://a.example"],
            cors_passthrough=True,
            limit=7,
            timeouts={"response_headers": 300, "idle": 20},
            sticky={"cookie": "sid"},
        )
    )
    draft = Draft(ConfigState())
    for revision, app in enumerate(apps, 1):
        draft.apply_entry(KeyValueEntry(key_of(app), encode_record(app), revision, 0.0))
    state, _ = draft.build(len(apps), "b")
    ids = [*(app.app_id for app in apps), "gone"]
    parts = [round_trip(part) for part in APPS.split(ids, partial(routing_update, state))]
    assert len(parts) > 3
    assert all(len(encode(Publication(APPS.name, part))) < 2 * PART_BYTES for part in parts)
    received = [app for part in parts for app in partition(part)[0]]
    assert received == [routing_update(state, app.app_id) for app in apps]
    assert isinstance(received[0], AppUpdate)
    assert [removed_ids for part in parts for removed_ids in partition(part)[1]] == ["gone"]
