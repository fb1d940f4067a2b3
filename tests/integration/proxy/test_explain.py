"""`explain` and an app's status predict what a running proxy does with random requests."""

import asyncio
import random
from pathlib import Path
from typing import Any, cast

import pytest

from smartgw.base.errors import Reason
from smartgw.control.health.heartbeat import UpstreamGroup
from smartgw.control.live_status import LiveState
from smartgw.features.apps.queries import get_app
from smartgw.features.status.apps.decide import HEALTHY, Facts, serving_status
from smartgw.features.status.apps.routes import destinations
from smartgw.proxy.explain import ExplainRequest, Explanation
from smartgw_hosts.http.heads import HeadLimits
from tests.support.cases.models import Client
from tests.support.in_process.proxy import InProcessProxy, bearer, key_id_of
from tests.support.in_process.wired_gateways import WiredGateway, wired_gateways

type Json = dict[str, Any]

CONDITIONS: list[Json] = [
    {"prefix": "/admin"},
    {"path": "/cart"},
    {"query": {"beta": "1"}},
    {"cookies": {"beta": "1"}},
    {"headers": {"x-beta": "1"}},
    {"methods": ["POST"]},
    {"prefix": "/v1"},
]
PLUGINS: list[list[Json]] = [
    [],
    [],
    [{"ip_filter": {"allow": ["10.0.0.0/8"]}}],
    [{"respond": {"body": "Back soon"}}],
]
UPSTREAMS = {
    "down": {"status": 503},
    "denied": {"status": 403},
    "blog": {"app": "blog"},
    "next": {"hosts": {"version": "2.0"}},
}
PATHS = ("/", "/admin/users", "/admin.json", "/cart", "/v1/cart")
HEADERS: list[dict[str, str]] = [
    {},
    {"Cookie": "a=b; beta=1"},
    {"Cookie": "beta=0"},
    {"X-Beta": "1"},
]
MODEL_PATHS = (
    "/v1/models",
    "/v1/models/chat",
    "/v1/models/large",
    "/v1/models/x",
    "/api/tags",
    "/x",
)


async def compare(
    gateway: InProcessProxy, request: str, header: dict[str, str], client: str, key: str = ""
) -> object:
    """Explain a request to `shop`, send it, and return the outcome on which the two agree."""
    method, target = request.split()
    line = "".join(f"{name}: {value}" for name, value in header.items())
    key_id = key and key_id_of("ci")
    query = ExplainRequest("shop.apps.example", method, client, target, "", line, key_id)
    exchange = gateway.exchange(
        "shop", header | (bearer(key) if key else {}), request=request, client=client
    )
    explanation = Explanation(gateway.proxy, query, asyncio.get_running_loop().time())
    explained = await explanation.build(exchange.downstream, HeadLimits(), 30.0)
    gateway.proxy.accept(exchange)
    response = cast("Client", exchange.downstream)
    if exchange in gateway.host.received:
        assert (explained["status"], explained["reason"]) == (None, None), query
        assert explained["attempts"][0]["hosts"][0]["host_id"] == exchange.app_id, query
        gateway.proxy.fail(exchange, Reason.UPSTREAM_RESET)
        outcome: object = "served"
    else:
        assert (explained["status"], explained["reason"]) == (response.status, exchange.reason), (
            query
        )
        outcome = explained["reason"] or response.status
    routed, route = exchange.routed, explained["route"] or {}
    if routed is not None and routed.found is not None:
        assert route["name"] == routed.found.route.name, query
        assert (route["upstream"] or "") == routed.upstream, query
    return outcome


def random_rules(rng: random.Random) -> Json:
    matches = [{**rng.choice(CONDITIONS), **rng.choice(CONDITIONS[2:6])} for _ in range(2)]
    matches += [*rng.sample(CONDITIONS, 2), *[{}] * rng.randrange(2)]
    routes = [
        {
            "name": f"r{number}",
            "match": [match],
            "priority": len(matches) - number,
            "plugins": rng.choice(PLUGINS),
            "to": rng.choice(["hosts", "hosts", *UPSTREAMS]),
        }
        for number, match in enumerate(matches)
    ]
    return {"routes": routes, "upstreams": UPSTREAMS}


async def test_explain_agrees_about_routes_queries_and_cookies() -> None:
    rng = random.Random(1)
    gateway = InProcessProxy(rate_limits={"requests": 10_000})
    gateway.put_app("blog", rules={"plugins": PLUGINS[2]})
    outcomes = set()
    for _ in range(30):
        gateway.put_app("shop", rules=random_rules(rng))
        for _ in range(20):
            target = rng.choice(PATHS) + rng.choice(("", "?beta=1", "?a=b&beta=0"))
            request = f"{rng.choice(('GET', 'POST'))} {target}"
            client = rng.choice(("10.0.0.1", "192.0.2.1"))
            outcomes.add(await compare(gateway, request, rng.choice(HEADERS), client))
    assert outcomes >= {"served", 403, 503, "ip_denied", "no_route", "no_upstream"}


async def test_explain_agrees_about_model_lists() -> None:
    rng = random.Random(1)
    gateway = InProcessProxy(rate_limits={"requests": 10_000})
    gateway.put_app("gpu", protocol="llm", callers=["keys"], exposure="public")
    catalog = {"models": {name: [{"id": name, "app": "gpu"}] for name in ("chat", "large")}}
    outcomes = set()
    for _ in range(20):
        terms = rng.choice([{}, {"callers": ["keys"]}]) | rng.choice([{}, {"catalog": catalog}])
        gateway.put_app("shop", protocol="llm", **terms)
        key = gateway.put_key("ci", "shop", models=rng.choice([("*",), ("chat",)]))
        for _ in range(15):
            request = f"GET {rng.choice(MODEL_PATHS)}{rng.choice(('', '?model=chat'))}"
            outcomes.add(await compare(gateway, request, {}, "192.0.2.1", rng.choice(("", key))))
    assert outcomes >= {"served", 200, "unauthorized", "model_not_found", "unknown_operation"}


def state_of(gateway: WiredGateway, serving: list[str]) -> LiveState:
    state, view = gateway.context.state, gateway.context.view
    facts = Facts(
        state=state,
        view=view,
        unreachable=(),
        reported=(view.own_id, *view.peers),
        groups=lambda *_: [(cluster, UpstreamGroup(HEALTHY)) for cluster in serving],
        enrolled=("shop",),
    )
    app = get_app(state, "shop")
    assert app is not None
    return serving_status(app, destinations(app, None), facts).state


@pytest.mark.extended
async def test_explain_and_the_status_agree_about_clusters(tmp_path: Path) -> None:
    rng = random.Random(1)
    states = set()
    async with wired_gateways(tmp_path, "c1", "c2", "c3") as gateways:
        serving = [(await gateway.add_host()).host_id for gateway in gateways[:2]]
        for epoch in range(2, 42, 2):
            owner = rng.choice([None, "any", "c1", "c2", "c3", "gone"])
            switches = {name: rng.random() < 0.6 for name in ("affinity", "failover")}
            for gateway in gateways:
                gateway.list_clusters(*gateways, **switches)
                await gateway.place(owner, epoch)
            gateway = rng.choice(gateways)
            case = gateway.cluster, owner, switches
            works = []
            for method in ("GET", "POST"):
                query = ExplainRequest(
                    "shop.apps.test", method, "127.0.0.1", "/", "", scheme="http"
                )
                explained = await gateway.plane.explain(query)
                assert explained is not None
                clusters = [attempt["cluster"] for attempt in explained["attempts"]]
                failure = explained["reason"] or "no_upstream"
                answer = await gateway.send(method)
                assert answer.source == next(filter(serving.__contains__, clusters), failure), case
                works.append(answer.status == 200)
            state = state_of(gateway, serving)
            assert works == [state is not LiveState.DOWN, state is LiveState.LIVE], case
            states.add(state)
    assert states == {LiveState.LIVE, LiveState.READ_ONLY, LiveState.DOWN}
