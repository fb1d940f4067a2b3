"""Where hosts are told to connect."""

import json
from unittest.mock import Mock

from smartgw.features.hosts.tunnels.addresses import ClusterAddresses
from smartgw.routing.clusters.view import ClusterView, Mode
from smartgw_hosts.ownership.clusters import parse
from tests.support.gateways.gateway import identity_of


def test_a_token_of_another_cluster_gets_that_clusters_address() -> None:
    """The address and the pin come from the directory, and are never this gateway's."""
    keys = [identity_of(name).public_key.text for name in "abcde"]
    clusters = [
        {"id": "north", "gateways": ["https://north.test:8443"], "keys": keys[:1]},
        {"id": "near", "gateways": ["http://127.0.0.1:8081"], "keys": keys[1:2]},
        {"id": "plain", "gateways": ["http://10.0.0.1:8080"], "keys": keys[2:3]},
        {"id": "rotating", "gateways": ["https://rotating.test:8443"], "keys": keys[3:]},
    ]
    listed = [{**cluster, "state": "active"} for cluster in clusters]
    directory = parse(json.dumps({"clusters": listed}).encode(), strict=True)
    gateway = Mock(settings=Mock(cluster="eu-1"), view=ClusterView(Mode.FRESH, "eu-1", directory))
    gateway.extensions.host_access = None
    addresses = ClusterAddresses(gateway, siblings=Mock(), keys=Mock())
    assert addresses.address_of("north") == (("https://north.test:8443",), (keys[0],))
    assert addresses.address_of("near") == (("http://127.0.0.1:8081",), ())
    assert addresses.address_of("rotating")[1] == tuple(keys[3:])
    for cluster_id in ("plain", "unknown"):
        assert addresses.address_of(cluster_id) == ((), ())
