"""A host connects to the first address that answers."""

import asyncio

import pytest

from smartgw_hosts import race
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.tunnel.dial import _proxy_for


class Network:
    """Addresses that behave as they are named."""

    def __init__(self) -> None:
        self.dialed: list[str] = []
        self.closed: list[str] = []
        self.errors: dict[str, OSError] = {}
        self._both_dialed = asyncio.Barrier(2)

    async def connect(self, address: str) -> str:
        self.dialed.append(address)
        if address == "silent":
            await asyncio.Event().wait()
        if address == "bug":
            raise KeyError(address)
        if address.startswith("tied"):
            await self._both_dialed.wait()
        if address.startswith("down") or self.dialed == ["restarting"]:
            raise ConnectionRefusedError(address)
        return address

    async def race(self, *addresses: str) -> str:
        async with asyncio.timeout(30):
            return await race.race(addresses, self.connect, self.closed.append, self.errors)


async def test_later_addresses_are_dialed_only_as_needed() -> None:
    network = Network()
    assert await network.race("silent", "down", "up", "spare") == "up"
    assert "spare" not in network.dialed


async def test_a_silent_address_does_not_hide_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(race, "RETRY_SECONDS", 0.01)
    assert await Network().race("restarting", "silent") == "restarting"


async def test_the_loser_of_a_tie_is_closed() -> None:
    network = Network()
    winner = await network.race("tied-1", "tied-2")
    assert sorted([winner, *network.closed]) == ["tied-1", "tied-2"]


async def test_an_unexpected_error_ends_the_race() -> None:
    with pytest.raises(KeyError):
        await Network().race("silent", "bug")


async def test_every_failure_is_reported() -> None:
    network = Network()
    with pytest.raises(ConnectionRefusedError, match="down-1"):
        await network.race("down-1", "down-2")
    assert list(network.errors) == ["down-1", "down-2"]


@pytest.mark.parametrize("password", ["hunter#2", "12/hunter", "[hunter]"])
def test_an_invalid_proxy_url_is_not_quoted(monkeypatch: pytest.MonkeyPatch, password: str) -> None:
    monkeypatch.setenv("https_proxy", f"http://ann:{password}@proxy.example:port")
    monkeypatch.setenv("no_proxy", "")
    with pytest.raises(OSError, match="percent-encoded") as raised:
        _proxy_for(parse_address("https://192.0.2.1"))
    assert "hunter" not in str(raised.value)
