"""A rollout's routing table follows the moves of its apps."""

from smartgw.features.rollouts.data.split import CanaryTable
from smartgw.routing.canary import Canary
from smartgw.routing.policy import AppPolicy
from smartgw.routing.table import AppUpdate, RoutingTable


def shop(policy: AppPolicy) -> AppUpdate:
    return AppUpdate("shop", label=b"shop", hostnames=(), policy=policy)


def test_a_table_from_before_a_move_names_the_new_owner() -> None:
    table = RoutingTable(["apps.example.com"], ())
    staged = shop(AppPolicy(owner="east", limit=5))
    canary = Canary("r1", step=1, share=100, apps=(staged,), deleted=(), platform=None)
    variant = CanaryTable(canary, table, None, None)
    for current in (
        AppPolicy(owner="east", owner_epoch=1, moving_to="west"),
        AppPolicy(owner="west", owner_epoch=2),
    ):
        table.register((shop(current),), ())
        table.publish()
        app = variant.snapshot().app("shop")
        assert app is not None
        assert (app.policy.placement, app.policy.limit) == (current.placement, 5)
