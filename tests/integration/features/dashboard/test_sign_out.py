"""Signing out of the session of a sign-in link."""

import time

import pytest
import pytest_asyncio

from smartgw.control.api.authentication import Operator
from smartgw.features.credentials.feature import CredentialsFeature
from smartgw.features.credentials.tokens.pending_sign_outs import PendingSignOuts
from smartgw.state.interface import StateUnavailable
from tests.support.in_process.gateway import in_process_gateway

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway():
    async with in_process_gateway({}) as running:
        yield running


def new_token(gateway, creator=None):
    links = gateway.core.credentials.page
    return links.token(links.code(time.time(), creator), time.time())


@pytest.mark.parametrize("creator", [None, Operator.caller], ids=["read", "write"])
async def test_the_shared_state_ends_only_that_session(gateway, creator, monkeypatch):
    token, other = new_token(gateway, creator), new_token(gateway, creator)
    assert (await gateway.call("DELETE sessions/current", token=token)).status == 204
    monkeypatch.setattr(PendingSignOuts, "has_ended", lambda *_: False)  # as on another gateway
    assert (await gateway.call("GET apps", token=token)).status == 401
    assert (await gateway.call("GET apps", token=other)).status == 200


async def test_without_the_shared_state_the_session_still_ends_here(gateway, monkeypatch):
    async def fail(plan, intent):
        raise StateUnavailable("no connection")

    monkeypatch.setattr(gateway.core.store, "commit", fail)
    token = new_token(gateway)
    assert (await gateway.call("DELETE sessions/current", token=token)).status == 503
    assert (await gateway.call("GET apps", token=token)).status == 401


async def test_a_stopped_gateway_leaves_its_files_to_the_next_process():
    async with in_process_gateway({}) as stopped:
        core = stopped.core
        (credentials,) = (item for item in core.features if isinstance(item, CredentialsFeature))
        files = credentials._sign_outs._file, core.recovery._file
        assert not any(file._is_closed for file in files)
    assert all(file._is_closed for file in files)
