"""A direct host that has detected its own address notices when its machine loses it."""

import asyncio
from unittest.mock import Mock

import pytest

from smartgw.cli.host import token
from smartgw_hosts.protocol.addresses import parse_address


def host(announced: str) -> tuple[Mock, Mock]:
    join = Mock(urls=("https://127.0.0.1:443",))
    return join, Mock(announce=announced, listen=parse_address("http://0.0.0.0:9000"))


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token, "_ADDRESS_POLL_SECONDS", 0)


async def test_a_lost_address_is_replaced() -> None:
    if token._is_assigned("203.0.113.77"):
        pytest.skip("this machine lets programs bind any address (ip_nonlocal_bind)")
    assert await token.next_address(*host("http://203.0.113.77:9000")) == "http://127.0.0.1:9000"


async def test_an_address_is_kept_although_the_route_prefers_another() -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await token.next_address(*host("http://127.0.0.2:9000"))
