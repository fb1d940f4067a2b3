"""Whose share of the connections a host's tunnels use."""

from smartgw.features.hosts.tunnels.handshakes import share_holder


def test_wildcards_for_one_tenant_use_the_same_share() -> None:
    shop, blog, other = (
        share_holder([pattern], None) for pattern in ("shop-*@acme", "blog-*@acme", "shop-*@globex")
    )
    assert shop == blog != other
