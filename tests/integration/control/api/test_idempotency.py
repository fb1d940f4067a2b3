"""Tests `Idempotency-Key` on two gateways that share their state."""

import asyncio
import secrets
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from smartgw.control.api import idempotency, idempotency_store
from smartgw.state.buckets import BucketKind
from smartgw.state.interface import StateUnavailable
from smartgw.state.keyvalue import KeyValue
from tests.support.api import issuer as issuing
from tests.support.gateways.machine_setup import seed_file
from tests.support.in_process.gateway import in_process_gateway
from tests.support.processes.servers import Nats

pytestmark = pytest.mark.asyncio(loop_scope="module")

JOIN = "POST apps/shop/join-tokens"


class Platform:
    def __init__(self, first, second, token):
        self.first = first
        self.second = second
        self.token = token
        self.key = ""

    async def send(self, line, body, *, to=None, token="", key=None):
        return await (to or self.first).request(
            line.replace(" ", " /api/v3/", 1),
            token=token or self.token,
            headers={"Idempotency-Key": self.key if key is None else key},
            body=body,
        )

    async def join_tokens(self):
        await self.first.core.store.sync()
        return len((await self.first.ok("GET join-tokens"))["tokens"])

    async def new_token(self, **fields):
        body = {"name": f"t{secrets.token_hex(4)}", **fields}
        return (await self.first.ok("POST tokens?wait=10", body))["token"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateways(tmp_path_factory) -> AsyncIterator[Platform]:
    seed = seed_file(tmp_path_factory.mktemp("keys") / "seed", "idempotency")
    machine = {"encryption": {"key_file": str(seed)}, "identity": {"seed_file": str(seed)}}
    with Nats(jetstream=True) as nats:
        async with (
            in_process_gateway({}, server=nats, **machine) as first,
            in_process_gateway({}, server=nats, gateway="g2", **machine) as second,
        ):
            await first.ok("PUT apps/shop", {"tenant": "acme"})
            platform = Platform(first, second, "")
            platform.token = await platform.new_token()
            yield platform


@pytest.fixture
def platform(gateways):
    gateways.key = secrets.token_hex(8)
    return gateways


def reason(response):
    return response.status, response.body["error"]["reason"]


@pytest.mark.parametrize(
    ("line", "body", "secret"),
    [
        (JOIN, {}, "join"),
        ("POST webhooks", {"url": "https://hooks.invalid/", "events": ["domain"]}, "secret"),
        ("POST keys", {"apps": ["shop"]}, "key"),
        ("POST tokens", {"name": "customer", "tenant": "acme"}, "token"),
    ],
)
async def test_concurrent_repeats_on_two_gateways_get_one_result(platform, line, body, secret):
    gateways = [platform.first, platform.second] * 2
    responses = await asyncio.gather(*(platform.send(line, body, to=to) for to in gateways))

    assert [response.status for response in responses] == [201] * 4, responses
    assert all(response.body == responses[0].body for response in responses)
    assert sum("Idempotent-Replayed" in response.headers for response in responses) == 3
    bucket = KeyValue(platform.first.core.store.requests, BucketKind.USAGE.bucket("smartgw"))
    keys = await bucket.keys("claimed.*")
    assert keys
    for key in keys:
        assert responses[0].body[secret].encode() not in (await bucket.get(key)).value


async def test_a_key_belongs_to_one_request_of_one_caller(platform):
    first = await platform.send(JOIN, {"uses": 1})
    for line, body in ((JOIN, {"uses": 2}), ("PUT apps/other", {})):
        assert reason(await platform.send(line, body)) == (422, "idempotency_key_reused")

    other = await platform.send(JOIN, {"uses": 1}, token=await platform.new_token())
    assert other.status == 201
    assert other.body["join"] != first.body["join"]


async def test_a_renewed_jwt_gets_the_response_unless_it_has_fewer_permissions(platform):
    first = await platform.send(JOIN, {}, token=issuing.token())
    repeat = await platform.send(JOIN, {}, token=issuing.token(jti="2"), to=platform.second)
    assert (repeat.status, repeat.body) == (201, first.body)
    narrow = issuing.token(permissions=["write"])
    assert reason(await platform.send(JOIN, {}, token=narrow)) == (422, "idempotency_key_reused")


async def test_a_refusal_or_a_dry_run_leaves_the_key_unused(platform):
    assert (await platform.send("POST apps/missing/join-tokens", {})).status == 404
    assert (await platform.send("PUT apps/blog?dry_run=true", {})).status == 200
    change = {"apps": {"blog": {}}}
    assert (await platform.send("POST changes", change | {"dry_run": True})).status == 200
    assert (await platform.send("POST changes", change)).status == 200
    assert (await platform.first.call("GET apps/blog")).status == 200


async def test_a_repeat_waits_for_the_first_change_and_does_not_write(platform, monkeypatch):
    monkeypatch.setattr(idempotency_store, "_PART_BYTES", 100)
    change = {"apps": {"wiki": {"limit": 60}}}
    first = await platform.send("POST changes", change)
    await platform.first.ok("PATCH apps/wiki", {"limit": 120})

    repeat = await platform.send("POST changes?wait=10", change, to=platform.second)

    assert repeat.body["generation"] == first.body["generation"]
    assert "east/g2" in repeat.body["acked"]
    assert (await platform.second.ok("GET apps/wiki"))["limit"] == 120


@pytest.mark.parametrize("was_stored", [False, True])
async def test_an_interrupted_request_runs_again_only_if_it_stored_nothing(
    platform, monkeypatch, was_stored
):
    store = platform.first.core.store
    run_change = store._in_turn

    async def lose_the_acknowledgment(request):
        if was_stored:
            await run_change(request)
        raise StateUnavailable("no response", sent=True)

    before = await platform.join_tokens()
    with monkeypatch.context() as patch:
        patch.setattr(store, "_in_turn", lose_the_acknowledgment)
        assert (await platform.send(JOIN, {})).status == 503

    repeat = await platform.send(JOIN, {}, to=platform.second)

    assert repeat.status == (409 if was_stored else 201), repeat.body
    assert await platform.join_tokens() == before + 1


async def test_the_key_of_a_crashed_gateway_is_taken_over(platform, monkeypatch):
    async def crash(*_):
        raise StateUnavailable("crashed")

    with monkeypatch.context() as patch:
        patch.setattr(idempotency._Lease, "hold", lambda _: asyncio.sleep(0))
        patch.setattr(platform.first.core.store, "_in_turn", crash)
        assert (await platform.send(JOIN, {})).status == 503

    monkeypatch.setattr(idempotency, "ABANDONED_SECONDS", 0.2)
    assert (await platform.send(JOIN, {}, to=platform.second)).status == 201


async def test_a_tenant_cannot_store_responses_without_limit(platform, monkeypatch):
    monkeypatch.setattr(idempotency, "MAX_TENANT_BYTES", 1)
    token = await platform.new_token(tenant="acme")
    assert (await platform.send(JOIN, {}, token=token)).status == 201
    assert (await platform.send(JOIN, {}, token=token, key="next")).status == 429
    assert (await platform.send(JOIN, {}, token=token)).status == 201


@pytest.mark.parametrize("key", ["", "k" * 256, "schlüssel"])
async def test_an_invalid_key_is_refused(platform, key):
    assert reason(await platform.send(JOIN, {}, key=key)) == (400, "bad_parameter")


async def test_a_revoked_token_and_its_namesake_get_no_stored_secret(platform):
    token = await platform.new_token(name="reused")
    secret = (await platform.send(JOIN, {}, token=token)).body["join"]
    await platform.first.ok("DELETE tokens/reused")
    assert (await platform.send(JOIN, {}, token=token)).status == 401
    namesake = await platform.new_token(name="reused")
    assert (await platform.send(JOIN, {}, token=namesake)).body["join"] != secret


async def test_a_response_is_replayed_after_a_restart():
    request = {"headers": {"Idempotency-Key": "k"}, "body": {"name": "c1", "tenant": "c1"}}
    with Nats(jetstream=True) as nats:
        async with in_process_gateway({}, server=nats) as gateway:
            token = (await gateway.ok("POST tokens", {"name": "backend"}))["token"]
            first = await gateway.request("POST /api/v3/tokens", token=token, **request)
        async with in_process_gateway({}, server=nats) as gateway:
            repeat = await gateway.request("POST /api/v3/tokens", token=token, **request)
    assert (repeat.status, repeat.body["token"]) == (201, first.body["token"])
    assert repeat.headers[idempotency.REPLAYED_HEADER] == "true"


async def test_deeply_nested_rules_are_refused(platform):
    # Python encodes a little less deeply than it parses, and both limits depend on the stack.
    for depth in range(30_000, 70_000, 4_000):
        body = b'{"routes":%b%b}' % (b"[" * depth, b"]" * depth)
        headers = {"Idempotency-Key": secrets.token_hex(8), "Content-Type": "application/json"}
        response = await platform.first.request(
            "PUT /api/v3/apps/shop/rules", token=platform.token, headers=headers, body=body
        )
        assert response.status == 400, depth
        assert "nested too deeply" in str(response.body)
