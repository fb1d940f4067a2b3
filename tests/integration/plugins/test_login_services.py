"""What questions to a login service leave behind."""

import asyncio
import gc
import weakref
from types import SimpleNamespace
from typing import Any

from smartgw.plugins.forward_auth import UNAVAILABLE, AskService
from smartgw.proxy.plugins.login_services import LoginServices
from smartgw.rules.document import UpstreamUrl
from tests.support.servers import free_port


class Asking:
    """What `LoginServices` needs of an exchange."""

    tenant = ""
    vhost = SimpleNamespace(app_id="shop")


async def test_a_service_that_is_down_keeps_no_request() -> None:
    """3.12: a request holds its connection, and that may hold 19 MiB of unread responses."""
    dialler: Any = SimpleNamespace(
        allowed=lambda _, found, __: found, is_own=lambda *_: False, tls_for_urls=lambda _: True
    )
    exchange: Any = Asking()
    services, kept = LoginServices(dialler), weakref.ref(exchange)
    told: asyncio.Future[object] = asyncio.get_running_loop().create_future()
    asked = AskService(UpstreamUrl(False, "127.0.0.1", free_port()), ())
    gc.disable()
    try:
        services.ask(exchange, asked, lambda _, result: told.set_result(result))
        del exchange
        assert await told == UNAVAILABLE
        assert kept() is None
    finally:
        gc.enable()
        await services.stop()
