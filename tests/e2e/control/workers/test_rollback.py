"""How this version behaves as the older one in a rollback."""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from smartgw.features.apps.records import App, RulesHead, app_key, rules_key
from smartgw.state.kinds import encode
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.gateways.generations import Successor, exit_code
from tests.support.processes.programs import run
from tests.support.processes.servers import Nats
from tests.support.release.next_version import (
    VersionedGateway,
    build_next_version,
    refused_takeover,
)

SHOP = "/api/v3/apps/shop"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Nats(jetstream=True) as nats:
        cluster = Cluster(nats=nats)
        yield cluster
        cluster.stop()


def put(gateway: Gateway, path: str, content: object) -> None:
    status, body = gateway.internal(f"{path}?wait=30", "PUT", content)
    assert status < 300, body


def store(gateway: Gateway, key: str, value: bytes) -> None:
    gateway.cluster.publisher.publish(f"$KV.{gateway.bucket}.{key}", value)
    gateway.cluster.publisher.flush()


@pytest.mark.slow
def test_a_rollback_is_refused_until_new_features_are_removed(
    cluster: Cluster, tmp_path: Path
) -> None:
    processes = {"drain_timeout": 2.0, "handover_socket": str(tmp_path / "s"), "workers": 2}
    newer = VersionedGateway(
        cluster, {"processes": processes, "state": {"dir": str(tmp_path / "state")}}
    )
    newer.python = build_next_version(tmp_path / "next")
    with ExitStack() as stack:
        stack.callback(newer.stop)
        newer.start()
        # Neither version can read these records, so they must not prevent the handover.
        store(newer, app_key("corrupt"), b"{}")
        store(newer, rules_key("corrupt"), encode(RulesHead("corrupt", b'{"routes":1}')))

        put(newer, SHOP, {"novelty": True})
        assert "cannot read app shop: format version 3" in refused_takeover(newer)

        put(newer, SHOP, {"limit": 500})
        put(newer, f"{SHOP}/rules", {"plugins": [{"novelty": {}}]})
        assert "cannot read rules of app shop" in refused_takeover(newer)

        put(newer, f"{SHOP}/rules", {"plugins": [{"compress": {}}]})
        older = Successor(newer)
        stack.callback(older.stop)
        older.start()
        assert exit_code(newer) == 0
        assert json.loads(older.internal(SHOP)[1])["limit"] == 500


def test_commands_say_to_upgrade_for_an_app_with_an_unknown_field(cluster: Cluster) -> None:
    gateway = cluster.gateway()
    fields = json.loads(encode(App("shop"))) | {"novelty": True}
    store(gateway, app_key("shop"), json.dumps(fields).encode())
    wait_until(lambda: gateway.internal(SHOP)[0] == 409)
    endpoint = f"--endpoint=127.0.0.1:{gateway.internal_port}"
    for action, *options in (("show",), ("set", "--limit=5"), ("create",), ("delete",)):
        code, _, errors = run("apps", action, "shop", *options, endpoint)
        assert code != 0
        assert "upgrade this gateway" in errors
    assert gateway.internal(f"{SHOP}/rules", "PUT", {})[0] == 409
