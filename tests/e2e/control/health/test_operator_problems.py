"""Mistakes and impostors are reported as problems, and routine work raises no alarm."""

import json
import signal
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from smartgw_hosts.protocol.messages import MessageKind
from tests.support.api.api_keys import register
from tests.support.apps.upstreams import Connection
from tests.support.clusters.federation import Federation
from tests.support.gateways.gateway import Gateway, Host, MakeHost, identity_of, wait_until
from tests.support.gateways.generations import FAST_SHUTDOWN, signal_and_wait
from tests.support.processes.servers import free_port

pytestmark = pytest.mark.slow


def test_a_setting_that_needs_a_restart_is_reported(gateway: Gateway) -> None:
    original = gateway.config.read_text()
    gateway.edit_config({"processes": {"workers": 2}})
    gateway.signal(signal.SIGHUP)
    wait_until(lambda: "restart_required" in gateway.problems())
    gateway.config.write_text(original)
    gateway.signal(signal.SIGHUP)
    wait_until(lambda: "restart_required" not in gateway.problems())


def test_a_host_that_fails_its_challenge_is_reported(gateway: Gateway, make_host: MakeHost) -> None:
    def serve_once(connection: Connection) -> None:
        connection.request()
        connection.reply(b"", "200 OK", "Connection: close")

    def is_reported() -> bool:
        gateway.request(host.hostname)  # each new connection is challenged
        return host.host_id in gateway.problems().get("app_down", {}).get("message", "")

    host = make_host(serve_once)
    host.upstream.responder = None
    wait_until(is_reported, timeout=30)
    assert "hosts_unreachable" not in gateway.problems()
    host.upstream.responder = host.responder
    wait_until(lambda: host.host_id not in str(gateway.problems()))


def test_forged_messages_are_reported(gateway: Gateway, make_host: MakeHost) -> None:
    host = make_host()
    impostor = Host(host.cluster, host.host_id, host.apps, identity=identity_of("impostor"))

    def is_reported() -> bool:
        impostor.publish(MessageKind.LEAVE)
        return "host_untrusted" in gateway.problems()

    with closing(impostor.upstream):
        wait_until(is_reported)
    assert gateway.request(host.hostname).status == 200


def test_deploys_restarts_and_scanners_raise_no_critical_problem(tmp_path: Path) -> None:
    with Federation(tmp_path, ("c1", "c2"), settings=FAST_SHUTDOWN) as federation:
        port = free_port()
        federation.urls["c1"].append(f"http://127.0.0.1:{port}")
        federation.update_directory()
        owners = [federation.gateways["c1"], federation.start("c1", port)]
        serving = [*owners, federation.gateways["c2"]]
        app = federation.app("c1")
        hosts = [federation.host("c1", app) for _ in range(2)]

        def critical_problems(gateway: Gateway) -> list[dict[str, Any]]:
            listed = json.loads(gateway.internal("/api/v3/problems")[1])["problems"]
            return [problem for problem in listed if problem["severity"] == "critical"]

        # The cluster that started first may rightly have reported the other as unreachable.
        wait_until(lambda: not any("cluster_unreachable" in each.problems() for each in serving))
        settled_at = datetime.now(UTC)

        def is_new(problem: dict[str, Any]) -> bool:
            resolved_at = problem["resolved_at"]
            return resolved_at is None or datetime.fromisoformat(resolved_at) > settled_at

        def send_traffic_and_check() -> None:
            # The traffic lasts long enough for every gateway to evaluate its problems again.
            for number in range(20):
                for gateway in serving:
                    assert gateway.request(federation.hostname(app)).status == 200
                    gateway.request(federation.hostname(f"admin{number}"), "/.env")
                time.sleep(0.1)
            for gateway in serving:
                assert list(filter(is_new, critical_problems(gateway))) == []

        send_traffic_and_check()
        register(serving[0], app, labels={"release": "2"})
        for host, graceful in zip(hosts, (True, False), strict=True):
            if graceful:
                host.stop()
            else:
                host.cluster.heartbeating.discard(host)
                host.upstream.close()
            send_traffic_and_check()
            federation.host("c1", app, host_id=host.host_id)
        for restarting in owners:
            serving.remove(restarting)
            signal_and_wait(restarting)
            send_traffic_and_check()
            serving.append(restarting.start())
            restarting.cluster.wait_healthy(*hosts)
            send_traffic_and_check()
