"""`smartgw controller` with a real API server, pods, agent and gateway.

Run with `-s` to see the measurements.
"""

import asyncio
import json
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from smartgw.client.client import ApiClient, ApiEndpoint
from smartgw.kubernetes.lease import Lease
from smartgw.kubernetes.load_balancers import service_name
from smartgw_hosts.containers.kubernetes.client import ApiError, Client
from smartgw_hosts.containers.kubernetes.credentials import load_credentials
from smartgw_hosts.tasks import cancel_and_wait
from tests.support.clients.raw_http import Downstream, InvalidResponse
from tests.support.gateways.config_changes import apply, call
from tests.support.gateways.gateway import wait_until
from tests.support.kubernetes.api import Object
from tests.support.kubernetes.ingresses import tls_secret
from tests.support.kubernetes.node import TIMEOUT
from tests.support.kubernetes.objects import deployment, namespace, service
from tests.support.kubernetes.stack import (
    RELEASE,
    Controller,
    Stack,
    install_gateway_api,
    run_stack,
)
from tests.support.processes.programs import run
from tests.support.processes.servers import WAIT_TIMEOUT

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def ingress_stack() -> Iterator[Stack]:
    """A cluster that serves an Ingress, at first without the Gateway API."""
    with run_stack("--tenant=rival=rival", gateway_api=False) as stack:
        assert stack.gateway.internal("/api/v3/tenants/rival?wait=30", "PUT", {})[0] == 201
        stack.api.apply(namespace("shop"), deployment("shop", "web"), service("shop", "web", {}))
        stack.api.apply(ingress("stable"))
        wait_served(stack, "stable")
        yield stack


@pytest.fixture(scope="module")
def stack(ingress_stack: Stack) -> Stack:
    """The same cluster, after the Gateway API was installed while the controller was running."""
    install_gateway_api(ingress_stack.api)
    return ingress_stack


def ingress(name: str, *, backend: str = "web", host: str = "", **metadata: Any) -> Object:
    path = {
        "path": "/",
        "pathType": "Prefix",
        "backend": {"service": {"name": backend, "port": {"number": 80}}},
    }
    rule = {"host": f"{host or name}.example.test", "http": {"paths": [path]}}
    return {
        "kind": "Ingress",
        "metadata": {"namespace": "shop", "name": name, **metadata},
        "spec": {"ingressClassName": RELEASE, "rules": [rule]},
    }


def gateway_with_route(name: str, *ports: int) -> list[Object]:
    metadata = {"namespace": "shop", "name": name}
    listeners = [{"name": f"http-{port}", "port": port, "protocol": "HTTP"} for port in ports]
    gateway = {"gatewayClassName": RELEASE, "listeners": listeners}
    route = {
        "parentRefs": [{"name": name}],
        "rules": [{"backendRefs": [{"name": "web", "port": 80}]}],
    }
    return [
        {"kind": "Gateway", "metadata": metadata, "spec": gateway},
        {"kind": "HTTPRoute", "metadata": metadata, "spec": route},
    ]


def status_at(port: int | None, name: str = "any") -> int:
    """Return the status of a request to a loopback port, or 0 if nothing serves that port."""
    if port is None:
        return 0
    try:
        with Downstream(("127.0.0.1", port)) as client:
            client.send(f"GET / HTTP/1.1\r\nHost: {name}.example.test\r\n\r\n".encode())
            response = client.read_response()
    except OSError, InvalidResponse:
        return 0
    assert response.status != 200 or json.loads(response.body)["pod"].startswith("web-")
    return response.status


def wait_served(stack: Stack, name: str, status: int = 200) -> None:
    wait_until(
        lambda: status_at(stack.gateway.port, name) == status,
        description=lambda: f"{status_at(stack.gateway.port, name)} {stack.controller.log()}",
    )


def wait_gateway_served(stack: Stack, name: str, port: int = 80) -> None:
    wait_until(
        lambda: status_at(stack.port_of("shop", name, port)) == 200,
        description=stack.controller.log,
    )


def get(stack: Stack, path: str) -> Any:
    status, body = stack.gateway.internal(path)
    assert status == 200, body
    return json.loads(body)


def records(stack: Stack) -> dict[str, object]:
    """Return the ETags of all apps and listeners, the backends, and the release's Services."""
    client = ApiClient(
        ApiEndpoint(f"127.0.0.1:{stack.gateway.internal_port}", stack.gateway.operator_token())
    )
    apps = client.list_all("/api/v3/apps", "apps")["apps"]
    listeners = get(stack, "/api/v3/listeners")["listeners"]
    services = stack.api.items("Service", RELEASE)
    return {
        **{app["app_id"]: app["etag"] for app in apps},
        **{f"port {item['port']}": item["etag"] for item in listeners},
        **{item["metadata"]["name"]: item["metadata"]["resourceVersion"] for item in services},
        "backends": stack.api.get("ConfigMap", RELEASE, f"{RELEASE}-backends")["data"],
    }


def status_of(stack: Stack, kind: str, name: str) -> Any:
    return stack.api.get(kind, "shop", name).get("status", {})


def wait_event(stack: Stack, namespace: str, name: str, text: str) -> None:
    def messages() -> list[str]:
        events = stack.api.items("Event", namespace)
        return [event["message"] for event in events if event["involvedObject"]["name"] == name]

    wait_until(lambda: text in str(messages()), description=messages)


def test_an_ingress_is_served_until_it_is_deleted(ingress_stack: Stack) -> None:
    ingress_stack.api.apply(ingress("brief"))
    wait_served(ingress_stack, "brief")
    ingress_stack.api.delete("Ingress", "shop", "brief")
    wait_served(ingress_stack, "brief", 404)
    assert status_at(ingress_stack.gateway.port, "stable") == 200


def test_a_new_policy_is_never_reported_as_missing(ingress_stack: Stack) -> None:
    stack = ingress_stack
    office = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}
    assert stack.gateway.internal("/api/v3/policies/office", "PUT", office)[0] == 201
    stack.api.apply(ingress("private", annotations={"smartgw.policy": "office"}))
    wait_served(stack, "private", 403)
    assert "policy 'office'" not in str(stack.api.items("Event", "shop"))
    stack.api.delete("Ingress", "shop", "private")
    wait_served(stack, "private", 404)


def test_each_rejected_ingress_is_a_problem_until_it_is_deleted(ingress_stack: Stack) -> None:
    def rejected() -> dict[str, str]:
        return {
            problem["subject"]["name"]: problem["message"]
            for problem in get(ingress_stack, "/api/v3/problems")["problems"]
            if problem["id"] == "workload_rejected" and problem["resolved_at"] is None
        }

    annotations = {"lua": "configuration-snippet", "script": "server-snippet"}
    for name, annotation in annotations.items():
        snippet = {f"nginx.ingress.kubernetes.io/{annotation}": "access_by_lua_file check.lua;"}
        ingress_stack.api.apply(ingress(name, annotations=snippet))
    wait_until(lambda: len(rejected()) == len(annotations), description=rejected)
    for name, annotation in annotations.items():
        assert annotation in rejected()[f"Ingress shop/{name}"]
        ingress_stack.api.delete("Ingress", "shop", name)
    wait_until(lambda: not rejected(), description=rejected)


def test_a_certificate_is_kept_until_an_opaque_secret_replaces_it(ingress_stack: Stack) -> None:
    stack = ingress_stack

    def fingerprints() -> list[str]:
        records = get(stack, "/api/v3/certificates?renew=false")["certificates"]
        return [record["fingerprint"] for record in records if record["source"] != "file"]

    vault = ingress("vault")
    vault["spec"]["tls"] = [{"secretName": "old"}]
    stack.api.apply(tls_secret("old", "vault.example.test"), vault)
    wait_until(fingerprints, description=stack.controller.log)
    old = fingerprints()
    vault["spec"]["tls"] = [{"secretName": "new"}]
    stack.api.apply(vault)
    wait_event(stack, "shop", "vault", "Secret new")
    assert fingerprints() == old
    stack.api.apply(tls_secret("new", "vault.example.test") | {"type": "Opaque"})
    wait_until(lambda: fingerprints() not in ([], old))
    stack.api.delete("Ingress", "shop", "vault")
    wait_until(lambda: not fingerprints())


def test_each_gateway_has_its_own_service_and_address(stack: Stack) -> None:
    def addresses(name: str) -> list[str]:
        return [item["value"] for item in status_of(stack, "Gateway", name).get("addresses", ())]

    stack.api.apply(*gateway_with_route("one", 80), *gateway_with_route("two", 80, 8080))
    for name, port in (("one", 80), ("two", 80), ("two", 8080)):
        wait_gateway_served(stack, name, port)
        own = stack.api.get("Service", RELEASE, service_name(RELEASE, "shop", name))
        wait_until(lambda: addresses(name) == own["spec"]["clusterIPs"])  # noqa: B023
    assert stack.port_of("shop", "one") != stack.port_of("shop", "two")
    wait_until(lambda: status_of(stack, "HTTPRoute", "one"))
    conditions = status_of(stack, "HTTPRoute", "one")["parents"][0]["conditions"]
    assert {(item["status"], item["observedGeneration"]) for item in conditions} == {("True", 1)}

    stack.api.patch("Service", RELEASE, RELEASE, {"spec": {"type": "LoadBalancer"}})
    wait_until(lambda: not addresses("one"), description=stack.controller.log)
    for name, ip in ((RELEASE, "192.0.2.1"), (service_name(RELEASE, "shop", "one"), "192.0.2.2")):
        status = {"loadBalancer": {"ingress": [{"ip": ip}]}}
        stack.api.patch("Service", RELEASE, f"{name}/status", {"status": status})
    wait_until(lambda: addresses("one") == ["192.0.2.2"])
    wait_until(lambda: "192.0.2.1" in str(status_of(stack, "Ingress", "stable")))
    stack.api.patch("Service", RELEASE, RELEASE, {"spec": {"type": "ClusterIP"}})
    wait_until(lambda: addresses("two"), description=stack.controller.log)

    stack.api.apply(*gateway_with_route("two", 8080))
    wait_until(lambda: stack.port_of("shop", "two", 80) is None)
    wait_gateway_served(stack, "two", 8080)


def test_switching_to_another_service_fails_no_request(stack: Stack) -> None:
    def backends() -> str:
        return str(stack.api.get("ConfigMap", RELEASE, f"{RELEASE}-backends")["data"]["backends"])

    statuses = Counter[int]()
    done = threading.Event()

    def send() -> None:
        while not done.wait(0.01):
            statuses[status_at(stack.gateway.port, "switch")] += 1

    stack.api.apply(*(service("shop", name, {}, pods="web") for name in ("blue", "green")))
    stack.api.apply(ingress("switch", backend="blue"))
    wait_served(stack, "switch")
    with ThreadPoolExecutor() as executor:
        client = executor.submit(send)
        try:
            for old, new in (("blue", "green"), ("green", "blue")) * 2:
                stack.api.apply(ingress("switch", backend=new))
                wait_until(lambda: f"svc.shop.{old}.80" not in backends())  # noqa: B023
                path = f"/api/v3/apps/svc.shop.{old}.80/host-presence"
                wait_until(lambda: not get(stack, path)["healthy_hosts"])  # noqa: B023
        finally:
            done.set()
        client.result()
    assert statuses.keys() == {200}, statuses

    stack.api.apply(service("shop", "empty", {}), ingress("switch", backend="empty"))
    wait_served(stack, "switch", 503)
    wait_until(lambda: "svc.shop.blue.80" not in records(stack))


def test_deletions_during_downtime_remove_what_was_created_and_nothing_else(stack: Stack) -> None:
    manual = {"hostnames": ["manual.example.test"]}
    assert stack.gateway.internal("/api/v3/apps/manual?wait=30", "PUT", manual)[0] == 201
    stack.api.apply(service(RELEASE, "bystander", {"app.kubernetes.io/instance": RELEASE}))
    before = records(stack)
    stack.api.apply(
        service("shop", "doomed", {}, pods="web"),
        ingress("doomed", backend="doomed"),
        *gateway_with_route("doomed", 80),
    )
    wait_served(stack, "doomed")
    wait_gateway_served(stack, "doomed")
    port = stack.port_of("shop", "doomed")

    stack.controller.terminate()
    for kind in ("Ingress", "HTTPRoute", "Gateway"):
        stack.api.delete(kind, "shop", "doomed")
    assert status_at(stack.gateway.port, "doomed") == status_at(port) == 200
    stack.controller.start()
    wait_until(lambda: records(stack) == before, description=lambda: (before, records(stack)))
    wait_served(stack, "doomed", 404)
    assert status_at(port) == 0


def test_a_controller_that_cannot_list_a_kind_deletes_nothing(stack: Stack) -> None:
    before = records(stack)
    rules = stack.api.get("ClusterRole", "", "controller")["rules"]
    stack.controller.terminate()
    reduced = [rule for rule in rules if "httproutes" not in rule["resources"]]
    stack.api.patch("ClusterRole", "", "controller", {"rules": reduced})
    stack.controller.spawn()
    wait_until(lambda: "grant this account list and watch on httproutes" in stack.controller.log())
    assert not stack.controller.ready()
    stack.api.patch("ClusterRole", "", "controller", {"rules": rules})
    stack.api.apply(ingress("later"))
    wait_served(stack, "later")
    assert before.items() <= records(stack).items()


def test_bad_objects_are_reported_and_block_nothing(stack: Stack) -> None:
    snippet = {"nginx.ingress.kubernetes.io/configuration-snippet": "access_by_lua_file check.lua;"}
    quota = {
        "kind": "ResourceQuota",
        "metadata": {"namespace": RELEASE, "name": "full"},
        "spec": {"hard": {"services": "1"}},
    }
    stack.api.apply(quota, namespace("rival"), service("rival", "web", {}))
    wait_until(lambda: stack.api.get("ResourceQuota", RELEASE, "full").get("status"))
    stack.api.apply(
        *gateway_with_route("unlucky", 80),
        ingress("snippet", annotations=snippet),
        ingress("thief", host="stable", namespace="rival"),
        ingress("fine"),
    )
    wait_served(stack, "fine")
    wait_served(stack, "snippet", 503)
    wait_event(stack, "shop", "snippet", "configuration-snippet")
    wait_event(stack, "shop", "unlucky", "exceeded quota")
    wait_event(stack, "rival", "thief", "stable.example.test")
    wait_until(lambda: "smartgw.io/" in str(status_of(stack, "Ingress", "snippet")))
    assert status_at(stack.gateway.port, "stable") == 200
    stack.api.delete("ResourceQuota", RELEASE, "full")
    wait_gateway_served(stack, "unlucky")


def test_a_resync_restores_records_and_rewrites_no_status(stack: Stack) -> None:
    def versions() -> list[str]:
        kinds = ("Ingress", "GatewayClass", "Gateway", "HTTPRoute")
        items = [item for kind in kinds for item in stack.api.items(kind)]
        return [item["metadata"]["resourceVersion"] for item in items]

    def damage_and_wait() -> None:
        stack.api.delete("ConfigMap", RELEASE, f"{RELEASE}-backends")
        wait_until(lambda: stack.api.get("ConfigMap", RELEASE, f"{RELEASE}-backends"))

    damage_and_wait()
    before = versions(), records(stack)
    damage_and_wait()
    assert (versions(), records(stack)) == before
    wait_served(stack, "stable")


def test_a_replaced_token_is_used_without_a_restart(stack: Stack) -> None:
    endpoint = f"--endpoint=127.0.0.1:{stack.gateway.internal_port}"
    assert run("tokens", "revoke", stack.controller.token_name, endpoint)[0] == 0
    wait_until(lambda: "returned 401" in stack.controller.log(), description=stack.controller.log)
    stack.api.apply(ingress("rotated"))
    stack.controller.create_token("replacement")
    wait_served(stack, "rotated")


def test_a_standby_takes_over_from_a_frozen_or_stopped_leader(stack: Stack) -> None:
    first = stack.controller
    with Controller(stack.node, stack.api, stack.gateway, *first.arguments) as second:
        wait_until(lambda: "standing by" in second.log())
        first.freeze()
        stack.api.apply(ingress("failover"))
        wait_served(stack, "failover")
        assert "is now the leader" in second.log()
        first.thaw()
        wait_until(lambda: "standing by" in first.log().partition("no longer the leader")[2])

        first.freeze()
        second.signal(signal.SIGTERM)
        wait_until(lambda: not second.running)
        lease = stack.api.get("Lease", RELEASE, f"{RELEASE}-controller")
        assert "holderIdentity" not in lease["spec"]
        first.thaw()
    stack.api.delete("Ingress", "shop", "failover")
    wait_served(stack, "failover", 404)


def test_only_a_replica_that_can_use_the_gateways_holds_the_lease(stack: Stack) -> None:
    def lease() -> Any:
        return stack.api.get("Lease", RELEASE, f"{RELEASE}-controller")["spec"]

    first = stack.controller
    transitions = lease().get("leaseTransitions", 0)
    endpoint = f"--endpoint=127.0.0.1:{stack.gateway.internal_port}"
    assert run("tokens", "revoke", first.token_name, endpoint)[0] == 0
    wait_until(lambda: "holderIdentity" not in lease(), timeout=TIMEOUT)
    with Controller(stack.node, stack.api, stack.gateway, *first.arguments):
        stack.api.apply(ingress("handover"))
        wait_served(stack, "handover")
        assert lease()["leaseTransitions"] == transitions + 1
    first.create_token("reconnected")
    stack.api.delete("Ingress", "shop", "handover")
    wait_served(stack, "handover", 404)


def test_a_leader_that_is_cut_off_stops_before_another_starts(stack: Stack) -> None:
    history: list[tuple[str, str]] = []
    credentials = load_credentials(stack.node.kubeconfig)

    class PartitionedClient(Client):
        cut_off = False

        async def request(self, *arguments: Any, **options: Any) -> Object:
            if self.cut_off:
                raise ApiError(0, "cut off")
            return await super().request(*arguments, **options)

    async def main() -> None:
        started: asyncio.Queue[str] = asyncio.Queue()

        async def work(name: str) -> None:
            history.append(("start", name))
            started.put_nowait(name)
            try:
                await asyncio.Event().wait()
            finally:
                history.append(("stop", name))

        async with (
            PartitionedClient(credentials) as a,
            PartitionedClient(credentials) as b,
            asyncio.timeout(WAIT_TIMEOUT),
        ):
            clients = {"a": a, "b": b}
            tasks = []
            for name, client in clients.items():
                lease = Lease(client, namespace="shop", name="race", identity=name, duration=3)
                tasks.append(asyncio.create_task(lease.run(partial(work, name))))
            for _ in range(3):
                leader = await started.get()
                for name, client in clients.items():
                    client.cut_off = name == leader
            await cancel_and_wait(*tasks)

    asyncio.run(main())
    assert [event for event, _ in history] == ["start", "stop"] * 3
    assert history[0][1] != history[2][1] != history[4][1]


def test_an_api_server_restart_changes_nothing(stack: Stack) -> None:
    before = records(stack)
    stack.node.kill_api_server()
    stack.api.close()
    wait_until(lambda: "cannot claim the Lease" in stack.controller.log())
    assert status_at(stack.gateway.port, "stable") == 200
    stack.node.start_api_server()
    stack.api.apply(ingress("resumed"))
    wait_served(stack, "resumed")
    assert before.items() <= records(stack).items()


def test_a_change_that_waits_for_another_cluster_shows_in_the_status(stack: Stack) -> None:
    """The other cluster is represented by the label that its controller would have set."""
    site = "site.shared.example.test"
    stack.api.apply(ingress("shared"))
    wait_served(stack, "shared")
    app = call(stack.gateway, "GET", f"/api/v3/apps/{site}")
    labels = app["labels"] | {"k8s/holder.west": app["labels"]["k8s/served"]}
    fields = {name: app[name] for name in ("hostnames", "acme", "plain_http")}
    apply(stack.gateway, apps={site: {**fields, "labels": labels}})

    # The guard takes effect at once, so it is the new Host header that waits.
    annotations = {
        "nginx.ingress.kubernetes.io/whitelist-source-range": "192.0.2.0/24",
        "nginx.ingress.kubernetes.io/upstream-vhost": "web.internal",
    }
    stack.api.apply(ingress("shared", annotations=annotations))
    wait_event(stack, "shop", "shared", "--release west")

    def entry() -> Any:
        return status_of(stack, "Ingress", "shared")["loadBalancer"]["ingress"][0]

    wait_until(lambda: "ports" in entry())
    assert entry()["ports"][0]["error"] == "smartgw.io/Conflicted"
    assert entry()["ip"]
    wait_served(stack, "shared", 403)

    endpoint = f"--endpoint=127.0.0.1:{stack.gateway.internal_port}"
    code, output, _ = run("controller", "--release=west", "--json", endpoint)
    assert (code, json.loads(output)["apps"]) == (0, 1)
    wait_served(stack, "shared", 403)
    wait_until(lambda: "ports" not in entry())


def test_changing_one_of_a_thousand_routes_rewrites_only_its_app(stack: Stack) -> None:
    def route(number: int, path: str = "/") -> Object:
        rule = {
            "matches": [{"path": {"value": path}}],
            "backendRefs": [{"name": "web", "port": 80}],
        }
        spec = {
            "parentRefs": [{"name": "many"}],
            "hostnames": [f"r{number}.example.test"],
            "rules": [rule],
        }
        metadata = {"namespace": "shop", "name": f"r{number}"}
        return {"kind": "HTTPRoute", "metadata": metadata, "spec": spec}

    def all_have_a_status() -> bool:
        time.sleep(1)  # The list is too large to fetch more often.
        return all("status" in item for item in stack.api.items("HTTPRoute", "shop"))

    stack.controller.terminate()
    stack.api.apply(gateway_with_route("many", 80)[0], *map(route, range(1000)))
    started = time.monotonic()
    stack.controller.start()
    wait_until(lambda: status_at(stack.port_of("shop", "many"), "r999") == 200, timeout=TIMEOUT)
    print(f"\n1,000 routes were served {time.monotonic() - started:.1f} s after the start")
    wait_until(all_have_a_status, timeout=TIMEOUT)
    print(f"and had a status after {time.monotonic() - started:.1f} s")

    port = stack.port_of("shop", "many")
    before = records(stack)
    delays = []
    for number in range(10):
        started = time.monotonic()
        stack.api.apply(route(number, "/elsewhere"))
        wait_until(lambda: status_at(port, f"r{number}") == 404)  # noqa: B023
        delays.append(round(time.monotonic() - started, 2))
    print(f"seconds until a change was served: {sorted(delays)}")
    changed = {name for name, etag in records(stack).items() if etag != before.get(name)}
    assert {name.partition("@")[0] for name in changed} == {
        f"site.r{number}.example.test" for number in range(10)
    }
