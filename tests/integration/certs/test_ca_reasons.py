"""A CA's own reason and retry time are passed on, bounded and printable."""

import asyncio
import time
from dataclasses import dataclass
from email.utils import formatdate

import pytest
from aiohttp import web
from pytest_aiohttp import AiohttpRawServer

from smartgw_certs.account import Account, OrderFailed, new_account_key

URN = "urn:ietf:params:acme:error:"


@dataclass
class FailingCa:
    """Starts servers that answer every request with a problem."""

    serve: AiohttpRawServer

    async def failure(self, status: int, problem: object, retry_after: str = "") -> OrderFailed:
        async def respond(request: web.BaseRequest) -> web.Response:
            return web.json_response(problem, status=status, headers={"Retry-After": retry_after})

        server = await self.serve(respond)
        account = Account(str(server.make_url("/directory")), new_account_key())
        with pytest.raises(OrderFailed) as raised:
            await asyncio.to_thread(account.ensure_registered)
        return raised.value


@pytest.fixture
def ca(aiohttp_raw_server: AiohttpRawServer) -> FailingCa:
    return FailingCa(aiohttp_raw_server)


@pytest.mark.parametrize(
    ("problem", "expected"),
    [
        ({"type": "urn:example:quota", "detail": "No\ncredit\x1b[2J"}, r"quota: No credit\x1b[2J"),
        (
            {"type": f"{URN}compound", "detail": "See below", "subproblems": [{"detail": "CAA"}]},
            "compound: See below; CAA",
        ),
        (
            {"type": f"{URN}userActionRequired", "instance": "https://ca.example/terms"},
            "userActionRequired: https://ca.example/terms",
        ),
        ({"message": "from a proxy"}, "the CA responded with status 403"),
    ],
)
async def test_the_reason_is_passed_on(ca: FailingCa, problem: object, expected: str) -> None:
    assert str(await ca.failure(403, problem)) == expected


@pytest.mark.parametrize("status", [429, 503])
async def test_retry_after_is_a_delay_or_a_date(ca: FailingCa, status: int) -> None:
    assert (await ca.failure(status, {}, "900")).consequence.wait == 900
    tomorrow = formatdate(time.time() + 86_400, usegmt=True)
    assert 80_000 < (await ca.failure(status, {}, tomorrow)).consequence.wait <= 86_400
    assert (await ca.failure(status, {}, "soon")).consequence.wait == 0


async def test_only_the_log_gets_details_of_the_account(ca: FailingCa) -> None:
    detail = "ops@example.com is paused: https://ca.example/unpause?jwt=SECRET " + "é" * 9_000
    error = await ca.failure(429, {"type": f"{URN}rateLimited", "detail": detail})
    assert "SECRET" in str(error)
    assert len(str(error)) == 2_000
    summary = error.summary(for_tenant=False)
    assert ("ops@" in summary, "SECRET" in summary, len(summary)) == (True, False, 400)
    assert "ops@" not in error.summary(for_tenant=True)
