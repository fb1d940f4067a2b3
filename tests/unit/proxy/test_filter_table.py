"""Features extend the filter table, and `explain` follows the same table."""

import asyncio
from typing import Any

from smartgw.base.errors import Reason
from smartgw.proxy.explain import ExplainRequest, Explanation
from smartgw.proxy.hooks import ExplanationRecorder, Filter
from smartgw.routing.clusters.recent_changes import MissedChanges
from smartgw.transport.exchange import Exchange
from smartgw_hosts.http.heads import HeadLimits
from tests.support.in_process.proxy import ADMITTED, InProcessProxy


async def explain(gateway: InProcessProxy, app_id: str) -> dict[str, Any]:
    question = ExplainRequest(f"{app_id}.apps.example", "GET", "192.0.2.1", target="/", origin="")
    explanation = Explanation(gateway.proxy, question, asyncio.get_running_loop().time())
    return await explanation.build(gateway.exchange(app_id).downstream, HeadLimits(), 30.0)


async def test_an_added_filter_runs_and_is_explained_at_its_position() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", callers=["keys"])
    ran: list[Exchange] = []

    def run(exchange: Exchange) -> Reason:
        ran.append(exchange)
        return Reason.NOT_ALLOWED

    def record(recorder: ExplanationRecorder, exchange: Exchange) -> bool:
        recorder.refuse("deny", Reason.NOT_ALLOWED)
        return False

    gateway.proxy.filters.add(Filter("deny", run, explain=record), before="authenticate")
    found = await explain(gateway, "shop")
    assert [step["step"] for step in found["steps"]] == ["match", "limit", "admit", "deny"]
    assert ran == []
    assert await gateway.send("shop") == found["reason"] == "not_allowed"


async def test_a_filter_without_an_explanation_is_not_assumed_to_pass() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop")
    gateway.proxy.filters.add(Filter("deny", lambda _: Reason.NOT_ALLOWED))
    assert (await explain(gateway, "shop"))["depends_on"] == ["the deny filter"]


async def test_explain_reports_a_stale_access_policy() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop", callers=["keys"])
    gateway.authenticator.stale = MissedChanges()
    found = await explain(gateway, "shop")
    assert found["reason"] == await gateway.send("shop") == "access_policy_stale"


async def test_explain_charges_and_counts_nothing() -> None:
    gateway = InProcessProxy(rate_limits={"requests": 1})
    gateway.put_app("shop", budget={"caller": 1})
    for _ in range(3):
        found = await explain(gateway, "shop")
        assert found["limit"]["used"] == 0
        assert [budget["remaining"] for budget in found["cost"]["budgets"]] == [1]
    assert gateway.proxy.counters.requests_in_flight == 0
    assert await gateway.send("shop") == ADMITTED
    assert (await explain(gateway, "shop"))["reason"] == "rate_limited"


async def test_a_request_that_reaches_its_first_host_allocates_no_retry_state() -> None:
    gateway = InProcessProxy()
    gateway.put_app("shop")
    assert await gateway.send("shop") == ADMITTED
    assert gateway.host.received[0].attempts is None
