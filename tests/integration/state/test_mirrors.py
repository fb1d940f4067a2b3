"""Tests for a cluster whose own NATS server mirrors another cluster's bucket (infra/nats)."""

import pytest

from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import register
from smartgw.state import jetstream
from smartgw.state.interface import NameTaken, StateUnavailable
from tests.support.servers import Nats, free_port
from tests.support.state_stores import BUCKET, Gateways, until


async def test_clusters_share_a_state_by_a_mirror() -> None:
    """Control plane: clusters share state through one NATS cluster or through mirrored buckets."""
    leaf_port = free_port()
    hub, leaf = Nats(), Nats()
    for server, more in (
        (hub, f"server_name: hub\nleafnodes {{ listen: 127.0.0.1:{leaf_port} }}"),
        (
            leaf,
            "server_name: leaf\n"
            f'leafnodes {{ remotes: [{{ url: "nats-leaf://127.0.0.1:{leaf_port}" }}], '
            'reconnect: "200ms" }',
        ),
    ):
        name = "hub" if server is hub else "leaf"
        store = f'store_dir: "{server.folder}/jetstream", domain: {name}'
        server.configure(f"{more}\njetstream {{ {store} }}")
    at_hub, at_leaf = Gateways(hub), Gateways(leaf)
    try:
        await hub.start_async()
        await leaf.start_async()
        one = await at_hub.add()
        await one.store.write(register(app_id="shop", label="store"))
        mirror = {
            "name": jetstream.stream(BUCKET),
            "storage": "file",
            "max_msgs_per_subject": jetstream.HISTORY,
            "allow_direct": True,
            "mirror_direct": True,
            "mirror": {"name": jetstream.stream(BUCKET), "external": {"api": "$JS.hub.API"}},
        }
        made = await at_leaf.ask(f"$JS.API.STREAM.CREATE.{jetstream.stream(BUCKET)}", mirror)
        assert "error" not in made, made
        other = await at_leaf.add()
        await until(lambda: other.store.state.digest == one.store.state.digest)
        stored = await other.store.write(register(app_id="mail"))
        await until(lambda: get_app(one.store.state, "mail") is not None)
        assert other.store.state.digest == one.store.state.digest
        assert stored.revision == one.store.state.revision
        with pytest.raises(NameTaken):
            await other.store.write(register(app_id="x", label="store"))
        # When cut off from the hub, the gateway keeps serving reads and rejects writes.
        hub.kill()
        with pytest.raises(StateUnavailable):
            await other.store.write(register(app_id="y"))
        assert get_app(other.store.state, "shop") is not None
    finally:
        await at_leaf.stop()
        await at_hub.stop()
        leaf.stop()
        hub.stop()
