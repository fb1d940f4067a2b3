"""One tenant's queries cannot hold up the dashboards of others."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

from smartgw.features.traffic import messages
from smartgw.features.traffic.peers import MAX_CACHED, MAX_CONCURRENT, Peers, SharedResults
from smartgw.features.traffic.recorder import TallyTable
from smartgw.features.traffic.tally import Tally


async def test_a_tenants_backlog_does_not_delay_an_operator() -> None:
    released = asyncio.Event()

    async def query_all(operation: Any, path: Any, values: Any, among: Any) -> dict[str, Any]:
        if values["tenants"] is not None:
            await released.wait()
        return {}

    peers = Peers(Mock(query_all=query_all), SharedResults())

    async def query(tenants: messages.Tenants, limit: int) -> object:
        values = messages.RequestsQuery(tenants=tenants, app_id="", request_id="", limit=limit)
        return await peers.query_cached(messages.REQUESTS, values, among=(), tenants=tenants)

    backlog = asyncio.gather(*(query(("acme",), n + 1) for n in range(2 * MAX_CONCURRENT)))
    await asyncio.sleep(0)
    assert await asyncio.wait_for(query(None, 1), 10) == [{}]
    released.set()
    await backlog


async def test_a_full_cache_still_shares_the_snapshot() -> None:
    results = SharedResults()
    await asyncio.gather(*(results.get(key, lambda: asyncio.sleep(0)) for key in range(MAX_CACHED)))
    take = AsyncMock()
    await asyncio.gather(*(results.get("snapshot", take, always=True) for _ in range(3)))
    assert take.await_count == 1


async def test_figures_of_one_response_have_the_same_age_and_gateways() -> None:
    requests, gateways = 0, ["east", "west"]

    async def query_all(operation: Any, path: Any, values: Any, among: Any) -> dict[str, Any]:
        body = {"rows": [(("", ""), Tally(requests).pack())]}
        answering = gateways if values["tables"] == (TallyTable.TOTAL,) else gateways[:1]
        return {name: body for name in answering if name in among}

    peers = Peers(Mock(query_all=query_all), SharedResults())
    total, errors = (
        messages.MinuteQuery(tables=(table,), tenants=None)
        for table in (TallyTable.TOTAL, TallyTable.ERRORS)
    )
    # Another page has cached one of the figures, before any request came.
    await peers.query_cached(messages.MINUTE, errors, among=gateways, tenants=None)
    requests = 12
    both = await peers.query_cached(messages.MINUTE, total, errors, among=gateways, tenants=None)
    for answers in both:
        assert answers.keys() == {"east"}
        assert Tally.unpack(answers["east"].rows[0][1]).requests == 12
