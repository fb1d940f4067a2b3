"""`smartgw join` while the installation is rotating its keys, or a gateway lags behind."""

import time
from types import SimpleNamespace

import pytest

from smartgw.cli.main import main
from smartgw.client.errors import CommandError
from smartgw.features.gateways.invitation import Invitation
from smartgw.features.gateways.join_api import MAX_FAILURES
from smartgw.machine.cli import join
from smartgw.machine.supervisor.pinned import KeysSwitching, PinnedGateway, UnknownToken
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.identity import Identity


def test_warnings_are_not_repeated_while_waiting_for_a_rotation(
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    refusals = [KeysSwitching("wait"), KeysSwitching("wait"), CommandError("the last answer")]

    def refuse(*_: object) -> None:
        raise refusals.pop(0)

    monkeypatch.setattr(join, "_check", refuse)
    monkeypatch.setattr(join, "check_machine", lambda *_, **__: ["the clock is wrong"])
    monkeypatch.setattr(time, "sleep", lambda _: None)
    token = Invitation(
        url=parse_address("https://127.0.0.1:1"),
        pins=(Identity.from_seed(bytes(32)).public_key,),
        hostname="api.apps.test",
        token="gateway-1.secret",
    ).encode()
    directory = str(tmp_path_factory.mktemp("m"))

    assert main(["join", token, "--dir", directory, "--address", "127.0.0.1"]) != 0

    errors = capsys.readouterr().err
    assert "the last answer" in errors
    assert errors.count("the clock is wrong") == 1


def test_a_gateway_gets_time_to_receive_a_new_token(monkeypatch: pytest.MonkeyPatch) -> None:
    refusals_left = 3
    pauses: list[float] = []

    def post(_gateway: PinnedGateway, _path: str, body: dict[str, object]) -> str:
        nonlocal refusals_left
        assert body["time"] == sum(pauses)
        if refusals_left:
            refusals_left -= 1
            raise UnknownToken("invalid")
        return "admitted"

    monkeypatch.setattr(PinnedGateway, "post", post)
    clock = SimpleNamespace(sleep=pauses.append, time=lambda: sum(pauses))
    monkeypatch.setattr(join, "time", clock)
    gateway = PinnedGateway(address="127.0.0.1", port=1, pins=())
    assert join._request_admission(gateway, {}) == "admitted"

    refusals_left = MAX_FAILURES
    with pytest.raises(UnknownToken):
        join._request_admission(gateway, {})
    assert refusals_left, "the gateway would have blocked this address"
