"""Tests for a cluster whose own NATS server mirrors another cluster's bucket (infra/nats)."""

import pytest

from smartgw.features.apps.queries import get_app
from smartgw.features.apps.records import register
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.interface import NameTaken, StateUnavailable
from tests.support.processes.servers import Nats, free_port
from tests.support.state.state_stores import BUCKET, StoreGroup, until


async def test_clusters_share_state_through_a_mirror() -> None:
    """Control plane: clusters share state through one NATS cluster or through mirrored buckets."""
    leaf_port = free_port()
    hub, leaf = Nats(), Nats()
    for server, extra_config in (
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
        server.configure(f"{extra_config}\njetstream {{ {store} }}")
    hub_gateways, leaf_gateways = StoreGroup(hub), StoreGroup(leaf)
    try:
        await hub.start_async()
        await leaf.start_async()
        hub_gateway = await hub_gateways.add()
        await hub_gateway.store.write(register(app_id="shop", label="store"))
        mirror = {
            "name": jetstream.stream(BUCKET),
            "storage": "file",
            "max_msgs_per_subject": BucketKind.STATE.history,
            "allow_direct": True,
            "mirror_direct": True,
            "metadata": {"smartgw.format": "1"},
            "mirror": {"name": jetstream.stream(BUCKET), "external": {"api": "$JS.hub.API"}},
        }
        create_reply = await leaf_gateways.jetstream_request(
            f"$JS.API.STREAM.CREATE.{jetstream.stream(BUCKET)}", mirror
        )
        assert "error" not in create_reply, create_reply
        leaf_gateway = await leaf_gateways.add()
        await until(lambda: leaf_gateway.store.state.digest == hub_gateway.store.state.digest)
        stored = await leaf_gateway.store.write(register(app_id="mail"))
        await until(lambda: get_app(hub_gateway.store.state, "mail") is not None)
        assert leaf_gateway.store.state.digest == hub_gateway.store.state.digest
        assert stored.revision == hub_gateway.store.state.revision
        with pytest.raises(NameTaken):
            await leaf_gateway.store.write(register(app_id="x", label="store"))
        # When cut off from the hub, the gateway keeps serving reads and rejects writes.
        hub.kill()
        with pytest.raises(StateUnavailable):
            await leaf_gateway.store.write(register(app_id="y"))
        assert get_app(leaf_gateway.store.state, "shop") is not None
    finally:
        await leaf_gateways.stop()
        await hub_gateways.stop()
        leaf.stop()
        hub.stop()
