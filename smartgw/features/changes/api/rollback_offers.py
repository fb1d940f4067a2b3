"""Decides whether a caller can roll back a change, by rehearsing the rollback."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Final

from smartgw.base.permissions import Permission, Permissions
from smartgw.control.api.operations import ApiRequest
from smartgw.control.api.responses import ApiError
from smartgw.control.context import Context
from smartgw.features.changes.api.apply import ApplyApi
from smartgw.features.changes.history import MAX_CHANGES
from smartgw.features.changes.summaries import describe_effect
from smartgw.features.rollouts.outcomes import RollbackOffer
from smartgw.state.interface import (
    Authorship,
    ChangeRefused,
    Intent,
    StateUnavailable,
)
from smartgw_hosts.tasks import cancel_and_wait

_CONCURRENT_CHECKS: Final = 4
_MAX_REASON: Final = 500
_MAX_WARNINGS: Final = 5

type GenerationTest = Callable[[int], Awaitable[bool]]


def refused(reason: str) -> RollbackOffer:
    """Return the answer for a change that cannot be rolled back."""
    return RollbackOffer(possible=False, reason=reason[:_MAX_REASON])


class RollbackOffers:
    """The answers are cached until the shared state changes, because dashboards poll for them."""

    def __init__(self, gateway: Context, apply: ApplyApi) -> None:
        self._gateway = gateway
        self._apply = apply
        self._cached: dict[tuple[int, Permissions], RollbackOffer] = {}
        self._cached_at = 0

    async def check(
        self,
        call: ApiRequest,
        generations: Iterable[int],
        seconds: float,
        is_costly: GenerationTest | None = None,
    ) -> dict[int, RollbackOffer]:
        """Return the answers that are known within `seconds`, by generation.

        A change that `is_costly` is left out, unless its answer is cached.
        """
        offers: dict[int, RollbackOffer] = {}
        remaining = iter(dict.fromkeys(generations))

        async def work() -> None:
            for generation in remaining:
                if offer := await self._offer(call, generation, is_costly):
                    offers[generation] = offer

        tasks = [asyncio.create_task(work()) for _ in range(_CONCURRENT_CHECKS)]  # noqa: TID251 - the result is read below
        try:
            done, _ = await asyncio.wait(tasks, timeout=seconds)
        finally:
            await cancel_and_wait(*(task for task in tasks if not task.done()))
        for task in done:
            task.result()
        return offers

    async def _offer(
        self, call: ApiRequest, generation: int, is_costly: GenerationTest | None
    ) -> RollbackOffer | None:
        store, permissions = self._gateway.store, call.service.permissions
        if Permission.WRITE not in permissions.granted:
            return refused("a rollback requires the write permission")
        if store is None or store.age != 0:
            return refused("the shared state cannot be changed right now")
        current = store.state.generation
        if self._cached_at != current or len(self._cached) > MAX_CHANGES:
            self._cached = {}
            self._cached_at = current
        cached = self._cached  # a change during the rehearsal replaces the attribute
        if (generation, permissions) not in cached:
            try:
                if is_costly is not None and await is_costly(generation):
                    return None
                cached[generation, permissions] = await self._rehearse(call, generation)
            except StateUnavailable as error:
                return refused(f"the history cannot be read: {error}")
        return cached[generation, permissions]

    async def _rehearse(
        self, call: ApiRequest, generation: int, *, force: bool = False, staged: bool = False
    ) -> RollbackOffer:
        permissions = call.service.permissions
        author = Authorship(call.service.subject, call.request_id, "", permissions=permissions)
        call = replace(call, intent=Intent(author, rollout="" if staged else None))
        try:
            await self._apply.rehearse_rollback(call, generation, force=force)
        except (ApiError, ChangeRefused) as error:
            if error.reason == "changed_since" and not force:
                return await self._rehearse(call, generation, force=True, staged=staged)
            if error.reason == "needs_rollout" and Permission.ROLLOUT in permissions.granted:
                return await self._rehearse(call, generation, force=force, staged=True)
            if error.reason != "unknown_change":
                return refused(str(error))
            if call.can_access(None):
                return refused("it changed nothing that a rollback can restore")
            return refused("your token cannot restore what it changed")
        effects = author.review.effects
        if not (effect := describe_effect(author.records, permissions.tenants)):
            kept = (item.message for item in effects if item.code == "ineffective")
            return refused(next(kept, "the previous values are already in effect"))
        warnings = ["it also undoes later changes to the same records"] * force
        warnings += (item.message for item in effects[:_MAX_WARNINGS])
        return RollbackOffer(
            possible=True,
            effect=effect,
            warnings=warnings,
            needs_force=force or any(item.needs_force for item in effects),
            needs_rollout=staged,
        )
