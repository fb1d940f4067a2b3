"""The accounts and quotas of tenants, on in-memory state."""

import asyncio
import json
import random
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import pytest

from smartgw.base.encryption import Encryptor
from smartgw.base.os import descriptors
from smartgw.base.permissions import UNRESTRICTED, Permissions
from smartgw.base.secrets import Secret
from smartgw.control.api.responses import ApiError
from smartgw.control.tenants.quotas import Quota
from smartgw.control.tenants.records import Tenant
from smartgw.control.tenants.refusals import QuotaExceeded
from smartgw.features.apps.holders import LABELED_POLICY
from smartgw.features.apps.records import Policy, RulesHead, register
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.features.tenants import ledger as usage
from smartgw.features.tenants.admission import TenantAdmission
from smartgw.features.tenants.entitlements import Entitlements
from smartgw.features.tenants.ledger import Ledger
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import Authorship, ChangeRefused, Intent
from smartgw.state.kinds import Record, decode, encode, key_of
from smartgw.state.tenant_queue import TenantQueue
from smartgw_hosts.protocol.identity import Identity
from tests.support.api.tokens import remote_gateway

ACME = Permissions(frozenset({"acme"}))
VAULT = Encryptor([Identity.from_seed(bytes(32))])


def app(app_id: str = "shop", tenant: str | None = "acme", **fields: Any) -> Record:
    return register(app_id=app_id, tenant=tenant, **fields)


def rules(app_id: str = "shop", **document: Any) -> Record:
    return RulesHead(app_id, json.dumps(document, separators=(",", ":")).encode())


def health_checked_app(count: int, app_id: str = "shop") -> Record:
    urls = [f"https://example.com/{n}" for n in range(count)]
    return rules(app_id, upstreams={"u": {"urls": urls, "check": "/"}})


def rules_with_secrets(count: int, app_id: str = "shop") -> Record:
    headers = {f"h{n}": "secret:s" for n in range(count)}
    return rules(app_id, plugins=[{"headers": {"request": {"add": headers}}}])


def rate_limited_rules(*entries: tuple[int, int], app_id: str = "shop") -> Record:
    plugins = [{"rate_limit": {"requests": count, "window": seconds}} for count, seconds in entries]
    return rules(app_id, routes=[{"name": "all", "plugins": plugins}])


def regex_rules(count: int, app_id: str) -> Record:
    """Return rules with two expressions in each of `count` routes."""
    matches = [{"regex": f"/{n}", "query": {"a": {"regex": f"{n}"}}} for n in range(count)]
    routes = [{"name": f"r{n}", "match": [match]} for n, match in enumerate(matches)]
    return rules(app_id, routes=routes)


def secret(size: int, tenant: str = "acme", name: str = "s") -> Secret:
    return Secret(tenant, name, VAULT.seal(name, b"x" * size))


def key(number: int, **fields: Any) -> ApiKey:
    return ApiKey(f"{number:012}", "0" * 64, ("*",), tenant="acme", **fields)


def domain(name: str, app_id: str = "shop") -> Record:
    return DomainClaim(
        name, app_id, "t", ClaimState.PENDING, mapped=False, since=0.0, requested_at=0.0
    )


def tenant(**limits: int) -> Tenant:
    return Tenant("acme", quotas=tuple((Quota(name), n) for name, n in sorted(limits.items())))


def keyed(records: list[Record]) -> dict[str, Record]:
    return {key_of(record): record for record in records}


def exceeded_quota(
    before: list[Record],
    change: list[Record],
    permissions: Permissions = ACME,
    pending: list[Record] | None = None,
) -> str | None:
    """Return the quota that a change exceeds."""
    desired = ConfigState().with_change(keyed(before))[0]
    entitlements = Entitlements(pending=lambda *_: [("r-1", keyed(pending or []))], ledger=Ledger())
    intent = Intent(Authorship("ann", "request", "c1/gateway", permissions=permissions))
    try:
        entitlements.check(desired, keyed(change), intent)
    except QuotaExceeded as error:
        return str(error.extra_fields["quota"])
    return None


KEYS: list[Record] = [key(n, revoked=1.0) for n in range(1_000)]
CASES: dict[str, tuple[list[Record], list[Record], str | None]] = {
    "apps": ([app(f"a{n}") for n in range(1_000)], [app()], "apps"),
    "revoked keys count": (KEYS, [key(1_000)], "api_keys"),
    "raised quota": ([*KEYS, tenant(api_keys=1_001)], [key(1_000)], None),
    "domains": ([app(), tenant(domains=1), domain("a.example")], [domain("b.example")], "domains"),
    "domains move with their app": (
        [app(tenant="other"), tenant(domains=0), domain("a.example")],
        [app()],
        "domains",
    ),
    "secrets": ([tenant(secrets=1), secret(1)], [secret(1, name="t")], "secrets"),
    "remote gateways": (
        [tenant(remote_gateways=0)],
        [remote_gateway("edge", ("acme",), "0" * 64)],
        "remote_gateways",
    ),
    "stored bytes": ([tenant(stored_bytes=500)], [secret(500)], "stored_bytes"),
    "revoking is free": ([tenant(stored_bytes=0), key(1)], [key(1, revoked=1e9)], None),
    "suspending is free": ([tenant(stored_bytes=0), app()], [app(state="suspended")], None),
    "checked URLs at the limit": ([app()], [health_checked_app(100)], None),
    "checked URLs of all apps": (
        [app(), app("b"), health_checked_app(60, "b")],
        [health_checked_app(41)],
        "checked_urls",
    ),
    "another tenant's usage": (
        [app(), app("b", "other"), health_checked_app(100, "b")],
        [health_checked_app(100)],
        None,
    ),
    "shrinking above the limit": (
        [app(), health_checked_app(300)],
        [health_checked_app(200)],
        None,
    ),
    "secret named often": ([app(), secret(8_000)], [rules_with_secrets(17)], "app_secret_bytes"),
    "secret grows later": (
        [app(), secret(1), rules_with_secrets(17)],
        [secret(8_000)],
        "app_secret_bytes",
    ),
    "app moves to a larger secret": (
        [app(tenant="other"), secret(1, "other"), secret(8_000), rules_with_secrets(17)],
        [app()],
        "app_secret_bytes",
    ),
    "secrets in many apps": (
        [
            secret(1),
            *(
                record
                for n in range(40)
                for record in (app(f"a{n}"), rules_with_secrets(16, f"a{n}"))
            ),
        ],
        [secret(8_000)],
        "rules_bytes",
    ),
    "limit entries": (
        [app()],
        [rate_limited_rules(*((n, 60) for n in range(1_001)))],
        "limit_entries",
    ),
    "equal limit entries count once": ([app()], [rate_limited_rules(*[(1, 60)] * 1_001)], None),
    "regular expressions": (
        [app(), app("b"), app("c"), regex_rules(100, "b"), regex_rules(100, "c")],
        [regex_rules(51, "shop")],
        "regexes",
    ),
    "window lengths": (
        [app(), app("b"), rate_limited_rules(*((1, n) for n in range(1, 9)), app_id="b")],
        [rate_limited_rules((1, 9))],
        "limit_windows",
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_quotas(name: str) -> None:
    before, change, expected = CASES[name]
    assert exceeded_quota(before, change) == expected


def test_which_quotas_apply_to_the_operator() -> None:
    assert exceeded_quota([app(tenant=None)], [health_checked_app(500)], UNRESTRICTED) is None
    assert exceeded_quota(KEYS, [key(1_000)], UNRESTRICTED) is None
    assert exceeded_quota([tenant(api_keys=0)], [key(1)], UNRESTRICTED) == "api_keys"
    assert (
        exceeded_quota([app(tenant=None), health_checked_app(500)], [app()], UNRESTRICTED)
        == "checked_urls"
    )
    confined = Permissions(frozenset({"default"}))
    assert exceeded_quota([app(tenant=None)], [health_checked_app(500)], confined) == "checked_urls"


def test_rollouts_reserve_what_they_add_and_free_nothing() -> None:
    apps = [app(), app("b")]
    assert (
        exceeded_quota(apps, [health_checked_app(60)], pending=[health_checked_app(60, "b")])
        == "checked_urls"
    )
    assert exceeded_quota(apps, [health_checked_app(60)], pending=[health_checked_app(60)]) is None
    full = [*apps, health_checked_app(100, "b")]
    assert (
        exceeded_quota(full, [health_checked_app(1)], pending=[health_checked_app(0, "b")])
        == "checked_urls"
    )
    grown = exceeded_quota([app(), secret(1)], [secret(8_000)], pending=[rules_with_secrets(17)])
    assert grown == "app_secret_bytes"


def test_the_incremental_account_equals_a_fresh_one() -> None:
    rng = random.Random(1)
    ledger = Ledger()
    desired = ConfigState()
    tenants = ("acme", "other", "default")
    for _ in range(300):
        app_id = rng.choice("abc")
        size = rng.randrange(1, 9)
        record = rng.choice(
            [
                register(app_id=app_id, tenant=rng.choice(tenants), policy=rng.choice((None, "p"))),
                Policy(
                    rng.choice(tenants), "p", b'{"plugins":[{"rate_limit":{"window":%d}}]}' % size
                ),
                RulesHead(app_id, b'{"plugins":[{"policy":"p"}]}'),
                health_checked_app(size, app_id),
                rules_with_secrets(size, app_id),
                rate_limited_rules((1, size), app_id=app_id),
                secret(size, rng.choice(tenants)),
                replace(key(size), tenant=rng.choice(tenants)),
                domain(f"{size}.example", app_id),
            ]
        )
        desired = desired.with_change({key_of(record): record if rng.random() < 0.8 else None})[0]
        name = rng.choice(tenants)
        if rng.random() < 0.5:
            next(ledger.catch_up(desired), None)  # a later query interrupts the background work
            continue
        assert ledger.usage(desired, name) == Ledger().usage(desired, name)


def test_rules_are_charged_once_their_policy_may_be_expanded() -> None:
    policy = Policy("acme", "p", b'{"plugins":[{"headers":{"request":{"add":{"a":"secret:s"}}}}]}')
    by_label = app(policy="p", labels={LABELED_POLICY: "p"})
    records = (policy, by_label, rules(routes=[{"name": "all"}]), secret(100))
    desired = ConfigState().with_change({key_of(record): record for record in records})[0]
    ledger = Ledger()
    assert ledger.usage(desired, "acme")[Quota.APP_SECRET_BYTES] == 0

    desired = desired.with_change({key_of(by_label): app(policy="p")})[0]

    assert ledger.usage(desired, "acme")[Quota.APP_SECRET_BYTES] == 100
    assert ledger.usage(desired, "acme") == Ledger().usage(desired, "acme")


def test_a_write_measures_only_what_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    ledger = Ledger()
    desired = ConfigState().with_change(keyed(KEYS))[0]
    ledger.usage(desired, "acme")
    measured: list[Record] = []

    def counting(record: Record) -> bytes:
        measured.append(record)
        return encode(record)

    monkeypatch.setattr(usage, "encode", counting)
    assert ledger.usage(desired.with_change(keyed([app()]))[0], "acme")[Quota.APPS] == 1
    assert measured == [app()]


@pytest.mark.parametrize("size", [1, 2, 3, 8_000])
def test_the_size_of_a_secret_is_known_without_its_key(size: int) -> None:
    assert secret(size).size == size


def test_tenant_records_with_and_without_quotas() -> None:
    old = b'{"v":1,"tenant":"acme","apps":2,"routes":null,"plugins":null,"hostnames":null}'
    assert decode("tenants.acme", old) == Tenant("acme", apps=2)
    assert encode(Tenant("acme", apps=2)) == old
    raised = tenant(domains=5, api_keys=7)
    assert decode("tenants.acme", encode(raised)) == raised


def test_tenants_leave_connections_for_the_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(descriptors, "auxiliary_file_limit", lambda: 200)
    admission = TenantAdmission(lambda: None)
    admitted = [0] * 50
    with ExitStack() as stack:
        for number in range(50):
            with pytest.raises(ApiError, match="in progress"):  # noqa: PT012
                while True:
                    stack.enter_context(admission.request(frozenset({str(number)}), internal=True))
                    admitted[number] += 1
    assert admitted[:2] == [32, 32]
    assert sum(admitted) == 100
    assert admission.usage("0")[Quota.CONCURRENT_REQUESTS] == 0


def test_tenants_take_turns_and_the_platform_goes_first() -> None:
    order: list[str | None] = []

    async def main() -> None:
        queue = TenantQueue()
        resource = asyncio.Lock()

        async def work(name: str | None) -> None:
            async with queue.admit(None if name is None else frozenset({name})), resource:
                order.append(name)
                await asyncio.sleep(0)

        await asyncio.gather(*map(work, ("a", "a", "a", "b", "b", None)))

    asyncio.run(main())
    assert order == ["a", None, "b", "a", "b", "a"]


def test_no_quota_allows_more_expansion_than_gateways_load() -> None:
    state = [app(), tenant(app_secret_bytes=1 << 30)]
    assert exceeded_quota([*state, secret(8_192)], [rules_with_secrets(128)]) is None
    with pytest.raises(ChangeRefused, match="would expand to 1,056,768 bytes"):
        exceeded_quota([*state, secret(8_192)], [rules_with_secrets(129)])
    with pytest.raises(ChangeRefused, match="would expand to 1,056,768 bytes"):
        exceeded_quota([*state, secret(1), rules_with_secrets(129)], [secret(8_192)])
