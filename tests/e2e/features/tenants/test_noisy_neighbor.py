"""One tenant exhausts its quotas at a gateway with two workers, and another is not affected.

Run it with `-s` to see the measurements.
"""

import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.support.api.issuer import token
from tests.support.apps.upstreams import Upstream, serve
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.tenant_gateways import Platform, PlatformResponse, run_platform
from tests.support.in_process.local_plane import static_response_rules

LOW_QUOTAS = {"api_keys": 5, "domains": 5, "secrets": 5, "remote_gateways": 2, "rollouts": 1}
"""Quotas that take one API call per unit."""
WRITE_RATE = {"writes_per_minute": 20}
"""Applied last, because a busy machine is too slow to reach the default write rate."""
RECORD: dict[str, Any] = {"networks": ["127.0.0.0/8"]}
MAX_GROWTH_MIB = 300
REWRITES = 6


def resident_mib(pid: int) -> int:
    """Return the resident memory of a process and its children."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    status = Path(f"/proc/{pid}/status").read_text()
    own_mib = int(status.partition("VmRSS:")[2].split()[0]) // 1024
    return own_mib + sum(resident_mib(int(child)) for child in children)


@contextmanager
def repeating(*actions: Callable[[], object]) -> Iterator[None]:
    """Run each action in a loop on its own thread. An exception in one fails the test."""
    stop = threading.Event()

    def repeat(action: Callable[[], object]) -> None:
        while not stop.wait(0.02):
            action()

    with ThreadPoolExecutor(len(actions)) as pool:
        running = [pool.submit(repeat, action) for action in actions]
        try:
            yield
        finally:
            stop.set()
        for future in running:
            future.result()


def many_routes(version: int) -> dict[str, Any]:
    """Return rules that are expensive to compile."""
    routes = [
        {"name": f"r{n}", "match": [{"path": f"/{version:06}/{m}/{n}"} for m in range(4)]}
        for n in range(300)
    ]
    return {"routes": routes}


def with_headers(values: list[str]) -> dict[str, Any]:
    headers = {f"h{n}": value for n, value in enumerate(values)}
    return {"plugins": [{"headers": {"request": {"add": headers}}}]}


def with_limits(entries: int, windows: int) -> dict[str, Any]:
    limits = [
        {"rate_limit": {"requests": 1_000 + n, "window": 1 + n % windows}} for n in range(entries)
    ]
    routes = [
        {"name": f"r{n}", "match": [{"path": f"/{n}"}], "plugins": limits[n * 50 : n * 50 + 50]}
        for n in range((entries + 49) // 50)
    ]
    return {"routes": routes}


class NoisyTenant:
    def __init__(self, platform: Platform) -> None:
        self._platform = platform
        self._token = token(tenants=["noisy"])
        self.exceeded: set[str] = set()
        self.rewrites = 0
        self.writes: Counter[int] = Counter()
        self.requests: Counter[int] = Counter()
        self._numbers = count(1)

    def call(self, method: str, path: str, body: object = None) -> PlatformResponse:
        answer = self._platform.call(method, path, body, self._token)
        self.writes[answer.status] += 1
        if answer.status >= 400 and "quota" in answer.body["error"]:
            self.exceeded.add(answer.body["error"]["quota"])
        return answer

    def fill(self, quota: str, write: Callable[[int], PlatformResponse], start: int = 0) -> None:
        """Call `write` with increasing numbers until it exceeds a quota. The first call must
        succeed.
        """
        for number in range(start, start + 50):
            answer = write(number)
            if answer.status >= 400:
                assert answer.body["error"].get("quota") == quota, answer.body
                assert number > start, answer.body
                return
        pytest.fail(f"the quota {quota} was not reached")

    def rules(self, app_id: str, rules: dict[str, Any]) -> PlatformResponse:
        return self.call("PUT", f"apps/{app_id}/rules", rules)

    def use_all_quotas(self, silent_url: str) -> None:
        def apps(number: int) -> PlatformResponse:
            ids = range(number * 500, number * 500 + 500)
            return self.call("POST", "changes", {"apps": {f"n{n}": {} for n in ids}})

        def write_checked_urls(urls: int) -> PlatformResponse:
            upstreams = {
                f"u{n}": {"urls": [f"{silent_url}/{n}"], "check": "/"} for n in range(urls)
            }
            return self.rules("n1", {"upstreams": upstreams})

        secret = {"value": "x" * 8_000}
        claim = "apps/n0/domains/d{}.example.com"
        self.fill("apps", apps)
        self.fill("api_keys", lambda _: self.call("POST", "keys", {"apps": ["*"]}))
        self.fill("secrets", lambda n: self.call("PUT", f"secrets/s{n}", secret))
        self.fill("domains", lambda n: self.call("PUT", claim.format(n), {}))
        remote = {"tenants": ["noisy"]}
        self.fill("remote_gateways", lambda n: self.call("PUT", f"gateways/g{n}", remote))
        self.fill("checked_urls", write_checked_urls, start=100)
        self.fill("limit_windows", lambda n: self.rules("n2", with_limits(n, n)), start=8)
        self.fill("limit_entries", lambda n: self.rules("n2", with_limits(n, 8)), start=1_000)
        secrets = ["secret:s0"]
        self.fill("app_secret_bytes", lambda n: self.rules("n3", with_headers(secrets * n)), 16)
        assert self.rules("n4", many_routes(0)).status == 201

        def rollout(number: int) -> PlatformResponse:
            change = {"apps": {f"n{900 + number}": {"limit": 5}}, "rollout": "canary"}
            return self.call("POST", "changes", change)

        self.fill("rollouts", rollout)
        padding = with_headers(["x" * 8_000] * 25)
        self.fill("rules_bytes", lambda n: self.rules(f"n{10 + n}", padding))
        self.call("POST", "changes", {"note": "x" * (1 << 20)})

    def exhaust_api(self) -> None:
        """Reach the quotas on API requests. The tenant cannot write for a while after that."""

        def reach(quota: str, method: str, path: str, body: object = None) -> None:
            def reached() -> bool:
                self.call(method, path, body)
                return quota in self.exceeded

            wait_until(reached, description=quota)

        headers = {
            "Authorization": f"Bearer {self._token}",
            "Content-Type": "application/json",
            "Content-Length": "2",
        }
        port = self._platform.gateway.internal_port
        with ExitStack() as stalled:

            def stall_more() -> bool:
                """Start writes whose bodies never arrive. Return whether the quota is used up."""
                for _ in range(8):
                    connection = stalled.enter_context(closing(HTTPConnection("127.0.0.1", port)))
                    connection.request("PUT", "/api/v3/apps/n5", headers=headers)
                return self.call("GET", "apps/n5").status == 429

            wait_until(stall_more, description=lambda: self.writes)
            self._platform.call_ok("GET", "apps/quiet", token=token(tenants=["quiet"]))
        reach("write_bytes_per_minute", "POST", "changes", {"note": "x" * 900_000})
        self._platform.call_ok("PUT", "tenants/noisy", RECORD | {"quotas": LOW_QUOTAS | WRITE_RATE})
        reach("writes_per_minute", "PUT", "apps/n5", {})

    def rewrite_rules(self) -> None:
        self.rewrites += self.rules("n4", many_routes(next(self._numbers))).status == 200

    def rewrite_app(self) -> None:
        self.call("PUT", "apps/n2", {"limit": 100_000 + next(self._numbers)})

    def send_request(self) -> None:
        number = next(self._numbers)
        hostname = f"n{2 + number % 3}.{BASE_DOMAIN}"
        self.requests[self._platform.gateway.request(hostname, f"/{number % 20}").status] += 1


@pytest.mark.slow
def test_a_noisy_tenant_does_not_affect_another_and_can_be_suspended() -> None:
    upstream = Upstream(serve)
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        run_platform(processes={"workers": 2}) as platform,
    ):
        gateway = platform.gateway
        platform.call_ok("PUT", "tenants/noisy", RECORD | {"quotas": LOW_QUOTAS})
        platform.call_ok("PUT", "tenants/quiet", RECORD)
        limit = {"rate_limit": {"requests": 100_000, "window": 1}}
        rules = {
            "routes": [{"name": "all", "to": "u", "plugins": [limit]}],
            "upstreams": {"u": {"urls": [upstream.address], "check": "/"}},
        }
        change = {"apps": {"quiet": {"tenant": "quiet"}}, "rules": {"quiet": rules}}
        platform.call_ok("POST", "changes?wait=30", change)
        wait_until(lambda: gateway.request(f"quiet.{BASE_DOMAIN}").status == 200)

        statuses: Counter[int] = Counter()
        latencies: list[float] = []
        memory = [resident_mib(gateway.pid)]

        def observe() -> None:
            started = time.monotonic()
            statuses[gateway.request(f"quiet.{BASE_DOMAIN}").status] += 1
            latencies.append(time.monotonic() - started)
            memory.append(resident_mib(gateway.pid))

        def seconds_until(app_id: str, text: bytes) -> float:
            started = time.monotonic()
            hostname = f"{app_id}.{BASE_DOMAIN}"
            # Use several connections in a row, so that both workers are likely to be reached.
            wait_until(lambda: all(text in gateway.request(hostname).body for _ in range(8)))
            return time.monotonic() - started

        noisy = NoisyTenant(platform)
        with repeating(observe):
            noisy.use_all_quotas(f"https://127.0.0.1:{silent.getsockname()[1]}")
            with repeating(noisy.rewrite_rules, noisy.rewrite_app, *[noisy.send_request] * 2):
                for done in range(REWRITES):
                    wait_until(lambda: noisy.rewrites > done, description=lambda: noisy.writes)  # noqa: B023
                change = {"apps": {"new": {}}, "rules": {"new": static_response_rules("deployed")}}
                platform.call_ok("POST", "changes", change, token(tenants=["quiet"]))
                deployed = seconds_until("new", b"deployed")
                assert gateway.internal("/readyz")[0] == 200
                noisy.exhaust_api()
                platform.call_ok("PUT", "tenants/noisy", RECORD | {"suspended": True})
                suspended = seconds_until("n4", b"app_suspended")
                seconds_until("n999", b"app_suspended")
                assert noisy.rules("n4", {}).status in (403, 429)
    upstream.close()

    latencies.sort()
    print(
        f"\nquiet tenant: {dict(statuses)}, median {latencies[len(latencies) // 2]:.3f} s, "
        f"max {latencies[-1]:.3f} s; its change took {deployed:.2f} s\n"
        f"noisy tenant: writes {dict(noisy.writes)}, requests {dict(noisy.requests)}, "
        f"exceeded {sorted(noisy.exceeded)}; suspension took {suspended:.2f} s\n"
        f"memory of all processes: {memory[0]} MiB at first, {max(memory)} MiB at most"
    )
    assert statuses.keys() == {200}
    assert max(memory) - memory[0] < MAX_GROWTH_MIB
    assert noisy.exceeded >= {"write_bytes", "write_bytes_per_minute", "writes_per_minute"}
