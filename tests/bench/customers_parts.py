"""The parts of `./run bench customers`. Each measures a platform at its current size."""

import json
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from smartgw.features.certificates.probes.schedule import (
    MIN_INTERVAL_SECONDS,
    ROUTINE_PROBES_PER_SECOND,
)
from smartgw.features.certificates.probes.verdict import Routing
from smartgw.features.domains.lifecycle import DAY
from smartgw.features.tenants.ledger import Ledger
from smartgw_certs.local import key_to_pem
from tests.bench import customers_stage as stage
from tests.bench.customers_calls import CALLS, COMMANDS, PAGES, Call, fill
from tests.bench.customers_report import (
    CHARGED_MEMORY,
    GATEWAY_MEMORY,
    MACHINE_MEMORY,
    WORKER_MEMORY,
    Cost,
    Costs,
    Reading,
    Readings,
    Timed,
)
from tests.bench.customers_stage import Platform, gateway_cpu, peak_mib, wait_for
from tests.support.samples.customers import Customer, customers_state

CUSTOMER = Customer(7)
"""The customer that the calls are about, and whose token makes a tenant's calls."""
_ROUNDS = 3
_SAMPLED_CUSTOMERS = 100
_CHECKED_DOMAINS = 21
_FLUSH_SECONDS = 4.0
"""Gateways save how far they have read the certificates every 3 seconds."""
_ACCOUNTING_SECONDS = 0.002
"""The kernel adds to another process's CPU time only once that process sleeps, or at a tick."""
_DEFERRED_WORK_SECONDS = 30.0
"""Some work runs once after a start, on timers that fire when the gateway already looks idle."""
_HOOK_URL = f"http://{stage.ADDRESS}:{stage.APP_PORT}/"
_WEBHOOK_SECONDS = 8.0
_fresh = count(20)
"""Numbers for new names, and of the customers whose hosts may be revoked."""


def _cost(platform: Platform, pid: int, action: Callable[[], object]) -> Cost:
    platform.stalls.take()
    before = gateway_cpu(pid)
    action()
    time.sleep(_ACCOUNTING_SECONDS)
    used = gateway_cpu(pid) - before
    return Cost(cpu=1_000 * used, stall=1_000 * platform.stalls.take())


def _metered(platform: Platform, action: Callable[[], object]) -> Cost:
    pid = platform.gateway_pid()
    with platform.stalls.running(platform.worker_pid()):
        return _cost(platform, pid, action)


# ---- starting and idling ----


def _until_served(platform: Platform) -> tuple[float, float]:
    """Return the CPU seconds of a starting gateway, and the seconds, until it serves."""
    began = time.monotonic()
    wait_for("the first response", platform.serves_customers)
    return gateway_cpu(platform.gateway_pid()), time.monotonic() - began


def wait_until_started(platform: Platform) -> None:
    wait_for("the first response", platform.serves_customers)
    wait_for("readiness", platform.is_ready)


def first_start(platform: Platform) -> Readings:
    """Measure the start that `grow_to` has begun."""
    cpu, seconds = _until_served(platform)
    return {
        "First start: time until it serves": Reading(seconds, "s"),
        "First start: CPU time until it serves": Reading(cpu, "s"),
        "First start: memory until it serves": Reading(platform.gateway_peak_mib(), "MiB"),
    }


def crash(platform: Platform) -> Readings:
    """Kill a gateway that has begun to start as soon as its files are complete.

    It then starts from its copy on disk, with a probe result for every domain.
    """
    wait_until_started(platform)
    wait_until_saved(platform)
    time.sleep(_FLUSH_SECONDS)
    pid = platform.gateway_pid()
    os.kill(pid, signal.SIGSTOP)
    _mark_as_probed(platform)
    os.kill(pid, signal.SIGKILL)
    wait_for("the gateway's end", lambda: platform.gateway_pid() != pid, 0.01)
    cpu, seconds = _until_served(platform)
    return {
        "Restart after a crash: time until it serves": Reading(seconds, "s"),
        "Restart: CPU time until it serves": Reading(cpu, "s"),
    }


def restart(platform: Platform) -> Readings:
    """Measure a crash, the work that follows while the hosts connect, and the memory then."""
    first_peak = platform.gateway_peak_mib()
    readings = crash(platform)

    def finish() -> None:
        wait_until_started(platform)
        platform.add_shared_hosts()
        platform.settle()

    stall = _metered(platform, finish).stall
    return {
        **readings,
        "Restart: CPU time until it is idle": Reading(gateway_cpu(platform.gateway_pid()), "s"),
        "Restart: longest stall once it serves": Reading(stall, "ms"),
        **memory(platform, first_peak),
    }


def wait_until_saved(platform: Platform) -> None:
    wait_for("the copy on disk", lambda: _disk_bytes(platform) > 1_000 * platform.size)


def _disk_bytes(platform: Platform) -> int:
    """Return the size of the gateway's copy of the shared state, without the certificates."""
    assert platform.settings.state.dir is not None
    files = [*platform.settings.state.dir.rglob("*")]
    return sum(
        file.stat().st_size
        for file in files
        if "cert" not in file.name and not file.name.startswith(".") and file.is_file()
    )


def _mark_as_probed(platform: Platform) -> None:
    """Store that all domains have passed their first probe, which saves 0.1 s for each."""
    assert platform.settings.state.dir is not None
    passed = asdict(Routing(reached=True, ever_reached=True, hairpins=True))
    domains = (Customer(number).domain for number in range(platform.size))
    file = platform.settings.state.dir / "probes.json"
    file.write_text(json.dumps(dict.fromkeys(domains, passed)))


def memory(platform: Platform, earlier_peak: float = 0.0) -> Readings:
    ledger = Ledger()
    for _ in ledger.catch_up(customers_state(_SAMPLED_CUSTOMERS)):
        pass
    return {
        CHARGED_MEMORY: Reading(ledger.total_memory / _SAMPLED_CUSTOMERS / 1_024, "KiB"),
        GATEWAY_MEMORY: Reading(max(earlier_peak, platform.gateway_peak_mib()), "MiB"),
        WORKER_MEMORY: Reading(peak_mib(platform.worker_pid()), "MiB"),
        MACHINE_MEMORY: Reading(platform.machine_mib(), "MiB"),
    }


def idle(platform: Platform, seconds: float) -> Readings:
    time.sleep(_DEFERRED_WORK_SECONDS)
    cpu, traffic = platform.machine_cpu(), platform.nats_bytes()
    time.sleep(seconds)
    cpu, traffic = platform.machine_cpu() - cpu, platform.nats_bytes() - traffic
    return {
        "Idle: share of a core": Reading(100 * cpu / seconds, "%"),
        "Idle: NATS traffic": Reading(traffic / seconds / 1_000, "kB/s"),
    }


def routine_checks(platform: Platform) -> Readings:
    """Derive the average cost of the checks and probes that are too rare for `idle` to see.

    Each call runs one of each. Its cost also includes the API's, so this is an upper bound.
    """
    customers = [Customer(platform.size - 1 - number) for number in range(_CHECKED_DOMAINS)]

    def check(customer: Customer) -> None:
        domain = platform.call("POST", f"apps/{customer.app}/domains/{customer.domain}/check")
        if not domain["status"]["live"] or domain["state"] != "active":
            sys.exit(f"bench: a domain has failed its check: {domain}")

    check(customers.pop())  # this one also imports the code
    before = platform.machine_cpu()
    for customer in customers:
        check(customer)
    cpu = (platform.machine_cpu() - before) / len(customers)
    names = 2 * platform.size  # a domain and a subdomain
    probes = min(names / MIN_INTERVAL_SECONDS, ROUTINE_PROBES_PER_SECOND)
    cores = cpu * max(probes, platform.size / DAY)
    return {"Routine checks and probes of domains: share of a core": Reading(100 * cores, "%")}


# ---- backups and webhooks ----


def backup(platform: Platform) -> Readings:
    created = platform.run_checked("backup", "create", "customers.backup")
    size = (platform.folder / "customers.backup").stat().st_size
    return {
        "`backup create`": Reading(created.seconds, "s"),
        "Memory of `backup create`": Reading(created.peak_mib, "MiB"),
        "Size of the backup": Reading(size / 1e6, "MB"),
    }


def restore(platform: Platform) -> Readings:
    """Restore the last backup after NATS has lost all of its data, while the gateway serves."""
    platform.stop()
    config = (platform.directory / "managed/nats.conf").read_text()
    shutil.rmtree(config.partition('"store_dir": "')[2].partition('"')[0])
    platform.start()
    platform.wait_for_hosts(platform.size - 1)
    platform.settle()
    finished: list[stage.Finished] = []

    def run() -> None:
        finished.append(platform.run_checked("backup", "restore", "--force", "customers.backup"))
        platform.settle()

    stall = _metered(platform, run).stall
    platform.call("PUT", f"tenants/n{next(_fresh)}", {})
    return {
        "`backup restore` of all buckets": Reading(finished[0].seconds, "s"),
        "Memory of `backup restore`": Reading(finished[0].peak_mib, "MiB"),
        "Gateway's longest stall during the restore": Reading(stall, "ms"),
    }


def webhooks(platform: Platform) -> Readings:
    """Measure the first seconds of a new webhook, which gets the state of every domain."""
    events = stage.received_events
    events.clear()
    webhook = {}

    def deliver() -> None:
        webhook.update(platform.call("POST", "webhooks", {"url": _HOOK_URL, "events": ["domain"]}))
        wait_for("the first event", lambda: events, 0.02)
        deadline = time.monotonic() + _WEBHOOK_SECONDS
        wait_for("the events", lambda: len(events) >= platform.size or time.monotonic() > deadline)

    cost = _metered(platform, deliver)
    delivered = len(events)
    platform.call("DELETE", f"webhooks/{webhook['id']}")
    platform.settle()
    return {
        "New webhook: CPU time for each event": Reading(cost.cpu / delivered, "ms"),
        "New webhook: longest stall": Reading(cost.stall, "ms"),
    }


# ---- calls, pages and commands ----


def _names(platform: Platform, *, is_operator: bool) -> dict[str, Any]:
    """Return the values for the templates of one round."""
    number = next(_fresh)
    new = f"n{number}"
    other, leaving = Customer(number % platform.size), Customer(platform.size - 1 - number % 10)
    return {
        "new": new,
        "owner": new if is_operator else CUSTOMER.tenant,
        "tenant": CUSTOMER.tenant,
        "app_id": CUSTOMER.app,
        "domain": CUSTOMER.domain,
        "key_id": CUSTOMER.key_id,
        "host_id": CUSTOMER.host_id,
        "cluster": platform.settings.cluster,
        "other_token": other.join_token_id,
        "other_host": other.host_id,
        "leaving_host": leaving.host_id,
        "host_key": Customer(-number).identity.public_key.text,
        "limit": 10_000 + number,
        **_self_signed(f"{new}.example.net"),
    }


def _self_signed(hostname: str) -> dict[str, str]:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, hostname)])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=90))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(hostname)]), critical=False)
        .sign(key, hashes.SHA256())
    )
    chain = certificate.public_bytes(serialization.Encoding.PEM)
    return {"chain": chain.decode(), "private": key_to_pem(key).decode()}


def _find(document: Any, name: str) -> Any:
    """Return the first field of this name at any depth, or None."""
    if isinstance(document, dict) and name in document:
        return document[name]
    is_nested = isinstance(document, (dict, list))
    items = (document.values() if isinstance(document, dict) else document) if is_nested else ()
    return next((found for item in items if (found := _find(item, name)) is not None), None)


class _Caller:
    """Times calls with one token, and remembers the cost of those that have succeeded."""

    def __init__(self, platform: Platform, role: str, token: str) -> None:
        self._platform = platform
        self._pid = platform.gateway_pid()
        self._role = role
        self._token = token
        self._is_operator = role == "operator"
        self._costs: dict[Timed, list[Cost]] = {}
        self._failed: set[str] = set()

    def run_round(self) -> None:
        names = _names(self._platform, is_operator=self._is_operator)
        for call in CALLS:
            if call.line not in self._failed:
                self._time_call(call, names)
        for page, paths in PAGES.items():
            cost = _cost(self._platform, self._pid, partial(self._open, fill(paths, names)))
            self._costs.setdefault(Timed("page", self._role, page), []).append(cost)

    def costs(self) -> Iterator[tuple[Timed, Cost]]:
        """Yield the lowest CPU time and the longest stall of each call and page.

        Background work adds to some rounds, whereas a call's own work is in all of them. The
        writes of each round outdate what the previous round has cached.
        """
        for timed, costs in self._costs.items():
            cpu = min(cost.cpu for cost in costs)
            stall = max(cost.stall for cost in costs)
            yield timed, Cost(cpu, stall)

    def _time_call(self, call: Call, names: dict[str, Any]) -> None:
        try:
            path, body = fill(call.path, names), fill(call.body, names)
        except KeyError:  # an earlier call was not allowed
            return
        status, data = 0, b""

        def send() -> None:
            nonlocal status, data
            status, data = self._platform.request(call.method, path, body, self._token)
            if call.method != "GET" and status < 300:
                self._wait_for_consequences()

        cost = _cost(self._platform, self._pid, send)
        if status >= 300:
            self._failed.add(call.line)
            if self._is_operator or status not in (403, 404):
                print(f"bench: {self._role}: {call.line}: {data[:260]!r}", file=sys.stderr)
            return
        names.update({name: _find(json.loads(data), field) for name, field in call.keep.items()})
        group = "all" if call.covers_all and self._is_operator else "one"
        self._costs.setdefault(Timed(group, self._role, call.line[:60]), []).append(cost)

    def _wait_for_consequences(self) -> None:
        """A write is applied and saved after its response."""
        for _ in range(2_000):
            before = gateway_cpu(self._pid)
            time.sleep(0.015)
            if gateway_cpu(self._pid) - before < 0.002:
                return

    def _open(self, paths: str) -> None:
        for path in paths.split():
            self._platform.request("GET", path, None, self._token)


def calls(platform: Platform) -> Costs:
    """Time the calls and pages as the operator and as a tenant, and the commands."""
    body = {"name": f"n{next(_fresh)}", "tenant": CUSTOMER.tenant, "permissions": ["read", "write"]}
    tokens = {"tenant": platform.call("POST", "tokens", body)["token"], "operator": platform.token}
    costs: dict[Timed, Cost] = {}
    platform.add_own_hosts(range(CUSTOMER.number, CUSTOMER.number + 1))
    pid = platform.gateway_pid()
    with platform.stalls.running(platform.worker_pid()):
        for role, token in tokens.items():
            caller = _Caller(platform, role, token)
            before = gateway_cpu(pid)
            for _ in range(_ROUNDS):
                caller.run_round()
                platform.settle()  # deferred work counts in the total, and not in the next round
            total = 1_000 * (gateway_cpu(pid) - before) / _ROUNDS
            costs.update(caller.costs())
            costs[Timed("round", role, "a whole round")] = Cost(total, 0.0)
        platform.call("PUT", "plugins", {"plugins": []})
        platform.settle()
        names = _names(platform, is_operator=True)
        for command in COMMANDS:
            timed = Timed("command", "operator", f"smartgw {command}")
            costs[timed] = _time_command(platform, fill(command, names))
    platform.fleet.stop(CUSTOMER.number)
    return costs


def _time_command(platform: Platform, command: str) -> Cost:
    """Return the CPU time of a command and of the gateway together."""
    finished: list[stage.Finished] = []
    cost = _cost(
        platform, platform.gateway_pid(), lambda: finished.append(platform.run(*command.split()))
    )
    if finished[0].code and command != "status":  # which reports the apps without hosts
        print(f"bench: smartgw {command}: {finished[0].output[-200:]}", file=sys.stderr)
    return Cost(cost.cpu + 1_000 * finished[0].cpu, cost.stall)


def untimed_operations(platform: Platform) -> list[str]:
    """Return the API's operations that `CALLS` lacks."""
    paths: Mapping[str, Mapping[str, Any]] = platform.call("GET", "openapi.json")["paths"]
    timed = [f"{call.method} {call.path.partition('?')[0]}" for call in CALLS]
    operations = (
        f"{method.upper()} {path.removeprefix('/api/v3/')}"
        for path, methods in paths.items()
        for method in methods
        if method != "parameters"
    )
    return [
        operation
        for operation in operations
        if not any(re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", operation), line) for line in timed)
    ]
