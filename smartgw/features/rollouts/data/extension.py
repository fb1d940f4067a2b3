"""Applies each rollout's new rules to its share of callers (contract 16.10)."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from smartgw.base.os.executor import BackgroundExecutor
from smartgw.proxy.worker.data_plane import LocalDataPlane
from smartgw.proxy.worker.topics import DeferredTopic, Stage
from smartgw.routing.canary import Trial

if TYPE_CHECKING:
    from smartgw.features.rollouts.data.split import TrialTable

TRIALS: Final = DeferredTopic[Sequence[Trial]]("trials", Stage.AFTER_APPS)
"""The rollouts in progress."""


def install(plane: LocalDataPlane) -> None:
    """Subscribe to `TRIALS`."""
    routes, filters = plane.routes, plane.proxy.filters
    executor = BackgroundExecutor()
    tables: dict[str, TrialTable] = {}

    async def update(trials: Sequence[Trial]) -> None:
        nonlocal tables
        if not trials and not tables:
            return
        # Imported late, because most gateways never see a rollout.
        from smartgw.features.rollouts.data.split import SideChooser, TrialTable

        tables = {
            trial.rollout_id: await executor.run(
                TrialTable, trial, routes.table, tables.get(trial.rollout_id), routes.vault
            )
            for trial in trials
        }
        chooser = SideChooser(list(tables.values()), routes.table, filters, plane.log.count_side)
        filters.side_of = chooser.choose if tables else None
        routes.urls.set_variants({rollout_id: one.apps for rollout_id, one in tables.items()})

    plane.handlers.subscribe(TRIALS, update)
