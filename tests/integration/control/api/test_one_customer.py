"""A call about one customer does the same work however many other customers there are.

The test counts the lines that each function runs during a call and while the gateway applies it.
A function that visits every customer runs at least one more line for each customer that is added.
"""

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from itertools import count
from typing import Any

import pytest

from smartgw.base.secrets import Secret, secret_key
from smartgw.control.api.operations import Operation, OperationScope
from smartgw.features.apps.records import Policy
from smartgw.features.credentials.tokens.records import ApiToken
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.routing.access_config import BudgetGroup
from smartgw.settings.keys import load_encryptor
from smartgw.state.kinds import encode, key_of
from tests.support.gateways.gateway import seed_file
from tests.support.in_process.gateway import BASE_DOMAIN, InProcessGateway, in_process_gateway
from tests.support.processes.servers import free_port
from tests.support.project.line_counts import LineCounter
from tests.support.samples.customers import (
    Customer,
    add_customers,
    certificate_entries,
    connect_hosts,
    store_entries,
)
from tests.support.state.state_stores import until

FEW, ADDED = 5, 300
ATTEMPTS = 6
"""Periodic work may coincide with a call, but only a scan by the call itself does so every time."""
OLD = Customer(1)
GUARD = {"plugins": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}]}
PRIVATE = {"plugins": [{"sign_in": {"users": {"anna": hash_password(b"secret", bytes(16))}}}]}
DOMAIN = "apps/NEW/domains/NEW.example.org"
Counts = dict[str, Counter[str]]
"""The lines that each function ran, by step."""

READS = f"""
    apps/{OLD.app} apps/{OLD.app}/rules apps/{OLD.app}/rules/formatted apps/{OLD.app}/routes
    apps/{OLD.app}/domain-target apps/{OLD.app}/domains/{OLD.domain} domains?app_id={OLD.app}
    apps?label=customer={OLD.tenant} domains?label=customer={OLD.tenant}
    certificates/{OLD.domain} certificates?app={OLD.app} keys/{OLD.key_id} keys?app={OLD.app}
    keys?tenant={OLD.tenant} join-tokens?app={OLD.app} tenants/{OLD.tenant}
    tenants/{OLD.tenant}/quotas hosts?app={OLD.app} traffic/apps/{OLD.app}
    traffic/apps/{OLD.app}/models traffic/history?app={OLD.app} requests?app={OLD.app}
    usage?tenant={OLD.tenant} budgets?app={OLD.app} budgets?tenant={OLD.tenant}
    changes?app={OLD.app} whoami installer discovery/owner?app={OLD.app} outages?app={OLD.app}
    names?kind=app&prefix={OLD.app} names?kind=tenant&prefix={OLD.tenant}
    tenants/{OLD.tenant}/tokens traffic/apps?tenant={OLD.tenant} domains?tenant={OLD.tenant}
    outages?tenant={OLD.tenant} changes?tenant={OLD.tenant} certificates?tenant={OLD.tenant}
    hosts?tenant={OLD.tenant} requests?tenant={OLD.tenant} rollouts?tenant={OLD.tenant}
""".split()
OPERATOR_READS = [f"explain?host={OLD.domain}", f"apps/{OLD.app}/host-presence"]
TENANT_READS = """
    apps domains certificates keys join-tokens tenants policies secrets budget-groups budgets usage
    webhooks hosts traffic traffic/apps traffic/history requests problems rollouts gateways changes
    outages tenant-overview
"""
"""For an operator, these lists are about all customers."""

LIFE: list[tuple[str, Any]] = [
    ("PUT apps/NEW", {"tenant": "OWNER"}),
    ("PATCH apps/NEW", {"origins": ["https://example.com"]}),
    ("PUT secrets/NEW?tenant=OWNER", {"value": "correct horse"}),
    ("PUT policies/NEW?tenant=OWNER", GUARD),
    ("GET policies/NEW?tenant=OWNER", None),
    ("POST apps/NEW/rules/format", GUARD),
    ("POST apps/NEW/rules/split", {"version": "2.*", "version_share": 5}),
    ("PUT apps/NEW/rules", {"plugins": [{"policy": "NEW"}]}),
    ("PUT policies/NEW?tenant=OWNER&force=true", {"plugins": [{"body_limit": {"max_bytes": 9}}]}),
    ("POST changes", {"rules": {"NEW": GUARD}, "force": True}),
    ("GET changes/REQUEST_ID", None),
    ("POST rollbacks", {"generation": "GENERATION", "force": True}),
    (f"PUT {DOMAIN}", {}),
    (f"POST {DOMAIN}/check", None),
    ("PUT apps/NEW/domain-target", {"enabled": True}),
    ("POST apps/NEW/join-tokens", {}),
    ("DELETE join-tokens/TOKEN_ID", None),
    ("POST apps/NEW/join-tokens?again", {}),
    ("PUT apps/NEW/rules?force=true", PRIVATE),
    ("POST apps/NEW/links", {}),
    ("GET apps/NEW/links", None),
    ("DELETE apps/NEW/links/ID", None),
    ("POST apps/NEW/links?again", {}),
    ("PUT budget-groups/NEW?tenant=OWNER", {"day": 100}),
    ("GET budget-groups/NEW?tenant=OWNER", None),
    ("PATCH budget-groups/NEW?tenant=OWNER", {"day": 200}),
    ("DELETE budget-groups/NEW?tenant=OWNER", None),
    ("POST keys", {"apps": ["NEW"], "tenant": "OWNER"}),
    ("PUT keys/ID", {"apps": ["NEW"], "tenant": "OWNER", "groups": ["a"]}),
    ("PATCH keys/ID", {"groups": ["b"]}),
    ("POST keys/ID/rotate", {}),
    ("DELETE keys/ID", None),
    (
        "POST webhooks",
        {"url": "https://hooks.example.com/NEW", "tenant": "OWNER", "events": ["budget.exhausted"]},
    ),
    ("GET webhooks/ID", None),
    ("DELETE webhooks/ID", None),
    ("PUT gateways/NEW", {"tenants": ["OWNER"]}),
    ("PATCH gateways/NEW", {"tenants": ["OWNER"]}),
    ("GET gateways/NEW", None),
    ("POST gateways/NEW/rotate", None),
    ("DELETE gateways/NEW", None),
    (f"DELETE {DOMAIN}", None),
    ("DELETE apps/NEW/rules?force=true", None),
    ("DELETE policies/NEW?tenant=OWNER", None),
    ("DELETE secrets/NEW?tenant=OWNER", None),
    ("DELETE apps/NEW?force=true", None),
    ("PUT apps/NEW?force=true", {"tenant": "OWNER"}),
    ("POST changes?delete", {"delete": ["apps/NEW"], "force": True}),
]
OPERATOR_LIFE: list[tuple[str, Any]] = [
    ("PUT tenants/OWNER", {"apps": 5}),
    ("POST tokens", {"name": "NEW", "tenant": "OWNER"}),
    *LIFE,
    ("PUT apps/NEW-b", {"tenant": "OWNER", "hostnames": ["b.NEW.example.net"]}),
    ("POST apps/NEW-b/pin", {"cluster": "east"}),
    ("PATCH tenants/OWNER", {"suspended": True}),
    ("PATCH tenants/OWNER?resume", {"suspended": False}),
    ("PATCH apps/NEW-b?force=true", {"tenant": "NEW-heir"}),
    ("DELETE tokens/NEW", None),
    ("DELETE tenants/OWNER", None),
]
NOT_WALKED = {
    "needs a second cluster or gateway": "move_app abort_move start_rollout get_rollout "
    "retry_rollout abort_rollout promote_rollout approve_rollout",
    "starts an order, or needs a chain": "renew_certificate replace_certificate",
    "reads no records": "create_password_hash",
}


def other_records(gateway: InProcessGateway, numbers: Iterable[int]) -> Iterator[tuple[str, bytes]]:
    """Yield the records that only some platforms give their customers."""
    encryptor = load_encryptor(gateway.core.settings)
    for tenant in (Customer(number).tenant for number in numbers):
        for record in (
            Policy(tenant, "office", b'{"plugins":[]}'),
            Secret(tenant, "stripe", encryptor.seal(secret_key(tenant, "stripe"), b"secret")),
            BudgetGroup(tenant, "team", day=1),
            ApiToken(
                id=tenant, name=tenant, digest=tenant.encode().hex().zfill(64), tenants=(tenant,)
            ),
        ):
            yield key_of(record), encode(record)


async def grow(gateway: InProcessGateway, numbers: range) -> None:
    settings = gateway.core.settings
    certificates = certificate_entries(numbers, load_encryptor(settings))
    await store_entries(settings, f"{settings.state.bucket}-certs", certificates)
    await store_entries(settings, settings.state.bucket, other_records(gateway, numbers))
    await add_customers(gateway, numbers)
    connect_hosts(gateway, numbers)


def fill(template: Any, names: dict[str, Any]) -> Any:
    if isinstance(template, dict):
        return {fill(key, names): fill(value, names) for key, value in template.items()}
    if isinstance(template, list):
        return [fill(item, names) for item in template]
    if not isinstance(template, str):
        return template
    return names.get(template) or re.sub(
        "[A-Z_]{3,}|(?<=/)ID", lambda m: names.get(m[0], m[0]), template
    )


async def walk(gateway: InProcessGateway, counter: LineCounter, name: str) -> Counts:
    """Make every call as the operator and as a tenant, and return the lines that each one ran."""
    token = await gateway.ok(
        "POST tokens",
        {"name": f"for-{name}", "tenant": OLD.tenant, "permissions": ["read", "write", "gateways"]},
    )
    callers = (
        ("operator", "", f"{name}-owner", [*READS, *OPERATOR_READS], OPERATOR_LIFE),
        ("tenant", token["token"], OLD.tenant, [*READS, *TENANT_READS.split()], LIFE),
    )
    counts = {}
    for caller, secret, owner, reads, life in callers:
        names = {"NEW": f"{name}-{caller}", "OWNER": owner}
        for line, body in (*life, *((f"GET {path}", None) for path in reads)):
            target = re.sub(r"\?[a-z]+$", "", fill(line, names))  # it only tells two steps apart
            with counter.counting() as counts[f"{caller}: {line}"]:
                response = await gateway.call(target, fill(body, names), token=secret)
                await gateway.core.settle()
            assert response.status < 300, (caller, line, response.body)
            if isinstance(response.body, dict):
                names |= {key.upper(): value for key, value in response.body.items() if value}
                names["REQUEST_ID"] = response.headers["X-Request-Id"]
    return counts


async def revoke_hosts(
    customers: Iterator[Customer], gateway: InProcessGateway, counter: LineCounter, _name: str
) -> Counts:
    """Revoke the hosts of the next two customers, and return the lines that each call ran.

    This is not part of `walk`, because the first list of hosts after any host has changed updates
    an index of all hosts, which its callers share.
    """
    first, second = next(customers), next(customers)
    counts = {}
    for line, body in (
        ("POST hosts/FIRST/revoke", {}),
        ("DELETE join-tokens/TOKEN/hosts/SECOND", None),
    ):
        names = {"FIRST": first.host_id, "SECOND": second.host_id, "TOKEN": second.join_token_id}
        with counter.counting() as counts[f"operator: {line}"]:
            await gateway.ok(fill(line, names), body)
    return counts


async def find_scans(
    make_calls: Callable[[str], Awaitable[Counts]], few: Counts
) -> set[tuple[str, str]]:
    """Return the steps and functions that run a line for each added customer in every attempt."""
    scans = None
    for attempt in range(ATTEMPTS):
        many = await make_calls(f"many-{attempt}")
        found = {
            (step, function)
            for step, counts in many.items()
            for function, lines in (counts - few[step]).items()
            if lines >= ADDED
        }
        scans = found if scans is None else scans & found
        if not scans:
            break
    return scans


def is_about_customers(operation: Operation) -> bool:
    is_for_tenants = operation.scope in (OperationScope.TENANTS, OperationScope.APP)
    return is_for_tenants or "{app_id}" in operation.path or "{tenant}" in operation.path


def is_walked(operation: Operation, steps: Iterable[str]) -> bool:
    path = re.sub("{.*?}", "[^/?]+", operation.path.removeprefix("/api/v3/"))
    return any(re.fullmatch(rf"\w+: {operation.method} {path}(\?.*)?", step) for step in steps)


@pytest.mark.extended
@pytest.mark.timeout(900)  # counting lines takes over a minute of CPU time
async def test_no_call_about_one_customer_visits_the_others(tmp_path, monkeypatch):
    # The warm-up fills the history, which would otherwise grow with every call.
    monkeypatch.setattr("smartgw.features.changes.history.MAX_CHANGES", 20)
    # Whether a call reads the stored history again depends on the time since the last one did.
    monkeypatch.setattr("smartgw.features.changes.stored_history._REFRESH_SECONDS", 3600.0)
    # Otherwise, all added apps would change their status in the middle of a later walk.
    monkeypatch.setattr("smartgw.features.status.apps.enrolled.CONNECT_SECONDS", 0.0)
    # The first checks of the added domains would outlast several walks, and overlap each slow call.
    monkeypatch.setattr(
        "smartgw.features.domains.service.DomainWatcher._start_due",
        lambda watcher, _: watcher._due.clear(),  # it would not sleep while a check is due
    )
    # The added apps have no hosts. Their problems would fill the capped list at some point in time.
    monkeypatch.setattr(
        "smartgw.control.health.history.ProblemHistory.update", lambda *_, **__: ([], [])
    )
    counter = LineCounter()
    listen = {name: [f"127.0.0.1:{free_port()}"] for name in ("http", "https")}
    with counter.installed():
        async with in_process_gateway(
            {"acme.directories": ["local"], "domains.probe": False},
            listen=listen | {"internal": f"127.0.0.1:{free_port()}"},
            identity={"seed_file": str(seed_file(tmp_path / "cluster.seed", "east"))},
            encryption={"key_file": str(seed_file(tmp_path / "encryption.seed", "customers"))},
        ) as gateway:
            served = gateway.core.data_plane.local.listeners.certificates
            await until(lambda: served.has_valid(f"any.{BASE_DOMAIN}"))
            await grow(gateway, range(FEW))
            revoke = partial(revoke_hosts, map(Customer, count(OLD.number + 1)), gateway, counter)
            await walk(gateway, LineCounter(), "warm-up")
            few = await walk(gateway, counter, "few") | await revoke("few")
            await grow(gateway, range(FEW, FEW + ADDED))
            scans = await find_scans(partial(walk, gateway, counter), few)
            scans |= await find_scans(revoke, few)
            operations = [operation for operation, _ in gateway.core.api.routes]

    missing = {op.name for op in operations if is_about_customers(op) and not is_walked(op, few)}
    assert not scans, "\n".join(f"{step} scans in {name}" for step, name in sorted(scans))
    assert missing == set(" ".join(NOT_WALKED.values()).split())
