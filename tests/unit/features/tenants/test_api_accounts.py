"""Sessions, remote gateways and key writes cannot take over the API."""

from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp.test_utils import make_mocked_request

from smartgw.base.os import descriptors
from smartgw.base.permissions import Permissions
from smartgw.control.api.access import Admission
from smartgw.control.api.operations import Operation
from smartgw.control.api.responses import ApiError
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.records import register
from smartgw.features.credentials.keys import api as keys
from smartgw.features.domains.api.endpoints import Domains
from smartgw.features.remote.api import BundlesApi
from smartgw.proxy.auth.api_keys import ApiKey
from smartgw.proxy.auth.jwt import Caller, Role
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import BY_GATEWAY
from smartgw.state.kinds import Record, key_of
from tests.support.api.fakes import FakeGateway, make_fake_api
from tests.support.api.tokens import remote_gateway

PUT_DOMAIN = Domains.operations["put_domain"]
POLL = BundlesApi.operations["poll_bundle"]
SESSION = Caller(Role.SESSION, "login", "anna", "anna")
ACME = Caller(Role.SERVICE, "ci", "ci", "ci", permissions=Permissions(frozenset({"acme"})))
CLAIM = "/api/v3/apps/{}/domains/www.example.org"


def store_with(*records: Record) -> Any:
    desired, _ = ConfigState().with_change({key_of(record): record for record in records})
    return Mock(state=desired, delete=AsyncMock())


def admission_with(*records: Record) -> Admission:
    return make_fake_api(FakeGateway(store=store_with(*records)))[0].admission


async def count_admitted(
    admission: Admission,
    operation: Operation,
    caller: Caller,
    path: str,
    held: AsyncExitStack | None = None,
) -> int:
    """Return how many of 1,000 requests pass. They stay in progress while `held` is open."""
    request = make_mocked_request(operation.method, path)
    for number in range(1_000):
        try:
            async with AsyncExitStack() as stack:
                quotas = admission.within_quotas(request, operation, caller, internal=False)
                await (held or stack).enter_async_context(quotas)
        except ApiError:
            return number
    return 1_000


async def test_sessions_have_an_account_for_each_tenant() -> None:
    admission = admission_with(
        register(app_id="shop", tenant="acme"),
        register(app_id="blog", tenant="beta"),
        register(app_id="own"),
        register(app_id="off", tenant="gone"),
        Tenant("gone", suspended=True),
    )
    assert await count_admitted(admission, PUT_DOMAIN, SESSION, CLAIM.format("shop")) == 600
    assert await count_admitted(admission, PUT_DOMAIN, ACME, CLAIM.format("shop")) == 600
    assert await count_admitted(admission, PUT_DOMAIN, SESSION, CLAIM.format("blog")) == 600
    assert await count_admitted(admission, PUT_DOMAIN, SESSION, CLAIM.format("unknown")) == 600
    assert await count_admitted(admission, PUT_DOMAIN, SESSION, CLAIM.format("own")) == 1_000
    assert await count_admitted(admission, PUT_DOMAIN, SESSION, CLAIM.format("off")) == 0


async def test_long_polls_leave_connections_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(descriptors, "auxiliary_file_limit", lambda: 200)
    tenants = {"edge-1": "acme", "edge-2": "acme", "edge-3": "beta", "edge-4": "default"}
    admission = admission_with(
        *(remote_gateway(name, (tenant,), "0" * 64) for name, tenant in tenants.items())
    )
    async with AsyncExitStack() as held:
        polls = [
            await count_admitted(
                admission, POLL, Caller(Role.SERVICE, "remote", name, name), "/", held
            )
            for name in tenants
        ]
        assert polls == [50, 0, 25, 1_000]
        assert await count_admitted(admission, PUT_DOMAIN, ACME, CLAIM.format("shop"), held) == 13


@pytest.mark.parametrize(("expired", "scans"), [(0, 1), (3, 1), (30, 5)])
async def test_key_writes_scan_again_only_while_old_keys_remain(expired: int, scans: int) -> None:
    store = store_with(*(ApiKey(f"{n:012}", "0" * 64, ("*",), revoked=1.0) for n in range(expired)))
    store.state = Mock(wraps=store.state)
    api = keys.KeysApi(Mock(store=store))
    for _ in range(5):
        await api._purge_revoked(BY_GATEWAY)
    assert store.state.find_keys.call_count == scans
    assert store.delete.await_count == min(expired, 20) * scans
