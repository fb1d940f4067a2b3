"""A rollout's routing table follows the moves of its apps."""

from smartgw.features.rollouts.data.split import CanaryTable
from smartgw.routing.app_config import AppConfig
from smartgw.routing.canary import Canary
from smartgw.routing.table import AppUpdate, RoutingTable


def shop(config: AppConfig) -> AppUpdate:
    return AppUpdate("shop", label=b"shop", hostnames=(), config=config)


def test_a_table_from_before_a_move_names_the_new_owner() -> None:
    table = RoutingTable(["apps.example.com"], ())
    staged = shop(AppConfig(owner="east", limit=5))
    canary = Canary("r1", step=1, share=100, apps=(staged,), deleted=(), platform=None)
    variant = CanaryTable(canary, table, None, None)
    for current in (
        AppConfig(owner="east", owner_epoch=1, moving_to="west"),
        AppConfig(owner="west", owner_epoch=2),
    ):
        table.register((shop(current),), ())
        table.publish()
        app = variant.snapshot().app("shop")
        assert app is not None
        assert (app.config.placement, app.config.limit) == (current.placement, 5)
