"""Applies each rollout's new rules to its share of callers."""

from collections.abc import Sequence
from typing import Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.proxy.worker.data_plane import LocalDataPlane
from smartgw.proxy.worker.topics import DeferredTopic, Stage
from smartgw.routing.canary import Canary
lazy from smartgw.features.rollouts.data.split import CanaryTable, VariantChooser

CANARIES: Final = DeferredTopic[Sequence[Canary]]("trials", Stage.AFTER_APPS)
"""The rollouts in progress."""


def install(plane: LocalDataPlane) -> None:
    """Subscribe to `CANARIES`."""
    routes, filters = plane.routes, plane.proxy.filters
    executor = BackgroundExecutor()
    tables: dict[str, CanaryTable] = {}

    async def update(canaries: Sequence[Canary]) -> None:
        nonlocal tables
        if not canaries and not tables:
            return
        tables = {
            canary.rollout_id: await executor.run(
                CanaryTable, canary, routes.table, tables.get(canary.rollout_id), routes.encryptor
            )
            for canary in canaries
        }
        chooser = VariantChooser(
            list(tables.values()), routes.table, filters, plane.log.count_variant
        )
        filters.select_variant = chooser.choose if tables else None
        filters.rollout_sign_ins = chooser.sign_ins
        routes.urls.set_variants({rollout_id: table.apps for rollout_id, table in tables.items()})

    plane.handlers.subscribe(CANARIES, update)
