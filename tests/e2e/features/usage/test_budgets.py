"""Daily and monthly budgets span clusters and remote gateways, and survive failures."""

import json
import shutil
from pathlib import Path

import pytest

from smartgw.cli.main import main
from tests.support.api.api_keys import change_key, make_key
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clusters.federation import Federation
from tests.support.gateways.budget_gateway import CHAT, BudgetGateway
from tests.support.gateways.gateway import BASE_DOMAIN, Gateway, Publisher, wait_until
from tests.support.gateways.tenant_gateways import run_platform
from tests.support.processes.servers import Sentinel, Valkey

pytestmark = pytest.mark.slow


@per_request
def hundred_tokens(connection: Connection, request: Request) -> None:
    connection.read_body(request)
    usage = b'{"usage": {"prompt_tokens": 70, "completion_tokens": 30}}'
    connection.reply(usage, "200 OK", "Content-Type: application/json")


def call(gateway: Gateway, app: str, key: str) -> int:
    header = f"Authorization: Bearer {key}"
    body = b'{"max_tokens": 30}'
    return gateway.request(f"{app}.{BASE_DOMAIN}", CHAT, "POST", header, body=body).status


def wait_for_balance(gateway: Gateway, app: str, key: str, expected: dict[str, int]) -> None:
    def balances() -> dict[str, int]:
        path = "/.well-known/smartgw/budgets"
        response = gateway.request(
            f"{app}.{BASE_DOMAIN}", path, "GET", f"Authorization: Bearer {key}"
        )
        budgets = json.loads(response.body)["budgets"] if response.status == 200 else []
        return {budget["name"]: budget["remaining"] for budget in budgets}

    wait_until(
        lambda: expected.items() <= balances().items(),
        description=lambda: f"{balances()}\n{gateway.log()}",
        timeout=40,
    )


def wait_for_refusal(gateway: Gateway, app: str, key: str) -> None:
    """Call until a budget rejects the call, and fail if any call is served before that."""

    def is_refused() -> bool:
        status = call(gateway, app, key)
        assert status != 200
        return status == 429

    wait_until(is_refused)


def test_two_clusters_share_budgets_through_failures(tmp_path: Path) -> None:
    with (
        Valkey() as valkey,
        Federation(
            tmp_path,
            ("c1", "c2"),
            settings={"c1": {"redis": {"servers": [valkey.url]}, "processes": {"workers": 2}}},
        ) as federation,
    ):
        east, west = federation.gateways.values()
        record = {"protocol": "llm", "callers": ["keys"], "budget": {"month": 1_000}}
        east_app = federation.app("c1", **record)
        west_app = federation.app("c2", **record)
        federation.host("c1", east_app, hundred_tokens)
        federation.host("c2", west_app, hundred_tokens)
        group = "/api/v3/budget-groups/team"
        assert east.internal(group, "PUT", {"month": 500})[0] == 201
        ann_id, ann = make_key(east, "*", budget_group="team")
        _, bob = make_key(east, "*", budget_group="team")
        for gateway in (east, west):
            wait_for_balance(gateway, east_app, bob, {"group-month": 500})

        # The forwarded call must count once.
        assert [call(gateway, east_app, ann) for gateway in (east, east, west)] == [200] * 3
        assert call(west, west_app, bob) == 200
        wait_for_balance(west, west_app, bob, {"group-month": 100, "caller-month": 900})
        assert [call(west, west_app, bob) for _ in range(2)] == [200, 429]
        wait_for_balance(east, east_app, ann, {"group-month": 0, "caller-month": 700})
        assert call(east, east_app, ann) == 429

        # A new primary without any data does not admit a single call.
        valkey.kill()
        valkey.start()
        wait_for_refusal(east, east_app, ann)

        # Spending stays with a rotated key, with the group that a key left, and under a new limit.
        ann = change_key(east, "POST", f"{ann_id}/rotate", {})["key"]
        change_key(east, "PUT", ann_id, {"apps": ["*"]})
        assert east.internal(group, "PUT", {"month": 650})[0] == 200
        backup = str(tmp_path / "backup")
        assert main(["backup", "create", backup, "--config", str(east.config)]) == 0
        for server in (east, west, valkey, federation.nats):
            server.kill()
        shutil.rmtree(federation.nats.folder / "jetstream")
        federation.nats.start()
        for cluster in federation.clusters.values():
            cluster.publisher.close()
            cluster.publisher = Publisher(federation.nats.port)
        assert main(["backup", "restore", "--force", backup, "--config", str(east.config)]) == 0
        for server in (valkey, east, west):
            server.start()
        wait_for_balance(east, east_app, ann, {"caller-month": 700})
        wait_for_balance(west, west_app, bob, {"group-month": 150, "caller-month": 800})


def test_a_remote_gateway_shares_budgets_and_enforces_them_when_cut_off() -> None:
    with run_platform() as platform:
        platform.call_ok(
            "PUT", "apps/chat", {"tenant": "acme", "protocol": "llm", "callers": ["keys"]}
        )
        fields = {"tenant": "acme", "apps": ["chat"], "budget": {"month": 400}}
        key = platform.call_ok("POST", "keys", fields)["key"]
        source = platform.gateway
        (edge,) = platform.cluster.start(platform.remote_gateway("edge-1", "acme"))
        platform.cluster.host(hundred_tokens, "chat")
        assert [call(gateway, "chat", key) for gateway in (source, source, edge)] == [200] * 3
        for gateway in (source, edge):
            wait_for_balance(gateway, "chat", key, {"caller-month": 100})

        token = platform.call_ok("PUT", "gateways/other", {"tenants": ["beta"]})["token"]
        assert platform.call_ok("GET", "gateways/other/spending", token=token)["totals"] == []

        source.kill()
        assert [call(edge, "chat", key) for _ in range(2)] == [200, 429]
        source.start()
        wait_for_balance(source, "chat", key, {"caller-month": 0})


def test_a_new_tenant_does_not_inherit_the_spending_of_a_deleted_namesake() -> None:
    with run_platform() as platform:

        def sign_up() -> str:
            platform.call_ok("PUT", "tenants/shop", {})
            app = {"tenant": "shop", "protocol": "llm", "callers": ["keys"]}
            platform.call_ok("PUT", "apps/chat", app)
            platform.call_ok("PUT", "budget-groups/team?tenant=shop", {"month": 200})
            fields = {"tenant": "shop", "apps": ["chat"], "budget_group": "team"}
            return str(platform.call_ok("POST", "keys", fields)["key"])

        def recorded() -> list[int]:
            return [row["used"] for row in platform.call_ok("GET", "budgets")["budgets"]]

        gateway, key = platform.gateway, sign_up()
        platform.cluster.host(hundred_tokens, "chat")
        assert [call(gateway, "chat", key) for _ in range(3)] == [200, 200, 429]
        wait_until(lambda: recorded() == [200], timeout=40)
        platform.call_ok("DELETE", "apps/chat?force=true")
        platform.call_ok("DELETE", "tenants/shop")

        key = sign_up()
        wait_for_balance(gateway, "chat", key, {"group-month": 200})
        assert recorded() == [0]


def test_groups_at_a_remote_gateway_that_gains_a_tenant_and_restarts() -> None:
    with run_platform() as platform:
        keys = {}
        for tenant in ("acme", "beta"):
            app = {"tenant": tenant, "protocol": "llm", "callers": ["keys"]}
            platform.call_ok("PUT", f"apps/{tenant}", app)
            platform.call_ok("PUT", f"budget-groups/team?tenant={tenant}", {"month": 300})
            fields = {"tenant": tenant, "apps": [tenant], "budget_group": "team"}
            keys[tenant] = platform.call_ok("POST", "keys", fields)["key"]
        source = platform.gateway
        (edge,) = platform.cluster.start(platform.remote_gateway("edge-1", "beta"))
        platform.cluster.host(hundred_tokens, "beta")
        assert call(edge, "beta", keys["beta"]) == 200
        wait_for_balance(source, "beta", keys["beta"], {"group-month": 200})

        # The new tenant sorts first, so the gateway's documents now count against its account.
        platform.call_ok("PUT", "gateways/edge-1", {"tenants": ["acme", "beta"]})
        wait_for_balance(edge, "acme", keys["acme"], {"group-month": 300})
        assert [call(edge, "beta", keys["beta"]) for _ in range(3)] == [200, 200, 429]
        edge.terminate()
        assert platform.call_ok("GET", "usage?app=beta")["total"]["units"] == 300

        wait_for_balance(source, "beta", keys["beta"], {"group-month": 0})
        edge.start()
        wait_for_refusal(edge, "beta", keys["beta"])


def test_a_group_survives_a_failover_to_a_replica_that_lacks_its_count(tmp_path: Path) -> None:
    with Valkey() as primary, Valkey("--replicaof", "127.0.0.1", str(primary.port)) as replica:
        wait_until(lambda: "state=online" in primary.request("INFO", "replication"))
        with Sentinel(primary) as sentinel:
            redis = {"mode": "sentinel", "servers": [sentinel.url], "sentinel_primary": "counters"}
            with BudgetGateway(tmp_path, {"redis": redis}) as metered:
                gateway = metered.gateway
                gateway.internal("/api/v3/budget-groups/team", "PUT", {"month": 200})
                key_id, key = make_key(gateway, "*", budget_group="team")
                app = metered.app(hundred_tokens, callers=["keys"]).app

                def is_recorded() -> bool:
                    status, body = gateway.internal("/api/v3/budgets")
                    return status == 200 and json.loads(body)["budgets"][0]["used"] == 200

                assert [call(gateway, app, key) for _ in range(3)] == [200, 200, 429]
                wait_until(is_recorded, timeout=40)
                primary.request("FLUSHALL")
                wait_until(lambda: "group-month" not in replica.request("KEYS", "*"))
                primary.kill()
                wait_for_refusal(gateway, app, key)
                assert "group-month" in replica.request("KEYS", "*")

                # A group without keys still shows its spending after a restart.
                change_key(gateway, "PUT", key_id, {"apps": ["*"]})
                gateway.terminate()
                gateway.start()
                wait_until(is_recorded)
