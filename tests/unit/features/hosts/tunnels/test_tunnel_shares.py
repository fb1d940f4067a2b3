"""Whose share of the connections a host's tunnels use."""

from unittest.mock import Mock

from smartgw.features.hosts.tunnels.service import HostTunnels


def test_wildcards_for_one_tenant_use_the_same_share() -> None:
    tunnels = Mock(_gateway=Mock(store=None))
    shop, blog, other = (
        HostTunnels._holder(tunnels, [pattern])
        for pattern in ("shop-*@acme", "blog-*@acme", "shop-*@globex")
    )
    assert shop == blog != other
