"""The places of requests that wait for slow work."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from smartgw.base.os import descriptors
from smartgw.control.api.anonymous import (
    anonymous_allowance,
    leave_anonymous_allowance,
    wait_outside_allowance,
)
from smartgw.control.api.quotas import CLIENT
from smartgw.control.api.responses import ApiError
from smartgw_hosts.tasks import cancel_and_wait


class Api:
    def __init__(self) -> None:
        self._middleware = anonymous_allowance()
        self._tasks: list[asyncio.Task[None]] = []

    async def admits(self, group: str, client: str, *, authenticated: bool = False) -> bool:
        """Start a request that waits forever, and return whether it got a place."""

        async def handler(request: web.Request) -> web.StreamResponse:
            wait_outside_allowance(request, group)
            if authenticated:
                leave_anonymous_allowance(request)
            return await asyncio.Future[web.StreamResponse]()

        async def serve() -> None:
            request = make_mocked_request("GET", "/")
            request[CLIENT] = client
            await self._middleware(request, handler)

        task = asyncio.create_task(serve())
        self._tasks.append(task)
        await asyncio.sleep(0)
        assert not task.done() or isinstance(task.exception(), ApiError)
        return not task.done()

    async def end_requests(self) -> None:
        await cancel_and_wait(*self._tasks)


@pytest.fixture
async def api(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Api]:
    monkeypatch.setattr(descriptors, "auxiliary_file_limit", lambda: 1_000)
    api = Api()
    yield api
    await api.end_requests()


async def test_a_group_gets_half_of_the_places_until_its_requests_end(api: Api) -> None:
    for _ in range(2):
        assert sum([await api.admits("acme", f"192.0.2.{n}") for n in range(60)]) == 24
        assert sum([await api.admits("globex", f"198.51.100.{n}") for n in range(60)]) == 12
        await api.end_requests()


async def test_a_network_gets_a_third_of_the_places(api: Api) -> None:
    assert sum([await api.admits("acme", f"2001:db8:0:{n}::1") for n in range(60)]) == 16
    assert await api.admits("acme", "192.0.2.1")


async def test_an_authenticated_request_gives_up_its_place(api: Api) -> None:
    for _ in range(60):
        assert await api.admits("issuer keys", "192.0.2.1", authenticated=True)
