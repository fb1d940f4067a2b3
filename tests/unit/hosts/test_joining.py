"""Tests join tokens and the default identity of a joining host."""

import socket
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from smartgw_hosts import keyfile
from smartgw_hosts.joining import renewal
from smartgw_hosts.joining.identity import ensure_identity
from smartgw_hosts.joining.messages import CheckInResponse, NatsAccess
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.identity import Identity, encode64
from smartgw_hosts.protocol.ids import check_id

TOKEN = JoinToken(
    cluster="eu-1",
    urls=("https://192.0.2.1:8443", "https://[2001:db8::1]:8443"),
    pins=(Identity.from_seed(bytes(32)).public_key,),
    secret="join-1.hunter2",
    apps=("shop",),
)
APP = "http://127.0.0.1:3000"


@pytest.fixture(autouse=True)
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(socket, "gethostname", lambda: "Zoë's Laptop.example.com")


def test_a_token_survives_encoding_and_hides_its_secret() -> None:
    for token in (TOKEN, replace(TOKEN, prefix="edge-", single_use=False, pins=())):
        assert JoinToken.parse(f" {token.encode()}\n") == token
    assert "hunter2" not in repr(TOKEN)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (TOKEN.encode()[:-4], "invalid join token"),
        (replace(TOKEN, urls=()).encode(), "invalid join token"),
        (replace(TOKEN, secret="/etc/x.hunter2").encode(), "invalid join token"),
        ("smartgw-gateway:hunter2", "for adding a gateway with `smartgw join`"),
    ],
)
def test_an_invalid_token_is_not_quoted(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message) as refused:
        JoinToken.parse(text)
    assert refused.value.__context__ is None
    assert text[-7:] not in str(refused.value)


@pytest.mark.parametrize(
    ("prefix", "start"),
    [("", "zoe-s-laptop-"), ("edge-", "edge-zoe-s-laptop-"), ("p" * 52, "p" * 52 + "zoe-")],
)
def test_a_host_is_named_after_its_machine(
    prefix: str, start: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = replace(TOKEN, prefix=prefix)
    key, host_id = ensure_identity(token, APP, None)
    assert check_id("host id", host_id) == start + keyfile.load(key).public_key.key_id[:8]
    monkeypatch.setattr(socket, "gethostname", lambda: "renamed")
    assert ensure_identity(token, APP, None) == (key, host_id)


def test_a_host_with_its_own_key_is_named_after_its_app(tmp_path: Path) -> None:
    key_id = keyfile.generate(tmp_path / "mounted.seed").public_key.key_id
    assert ensure_identity(TOKEN, APP, tmp_path / "mounted.seed")[1] == f"shop-{key_id[:8]}"


def test_only_a_shared_token_starts_a_second_host_on_one_machine() -> None:
    other_port = "http://127.0.0.1:3001"
    assert ensure_identity(TOKEN, APP, None) == ensure_identity(TOKEN, other_port, None)
    shared = replace(TOKEN, single_use=False)
    assert ensure_identity(shared, APP, None) != ensure_identity(shared, other_port, None)


@pytest.mark.parametrize("chosen", ["web-1", None])
def test_an_id_keeps_its_key(chosen: str | None) -> None:
    shared = replace(TOKEN, single_use=False)
    key, host_id = ensure_identity(shared, APP, None, chosen)
    assert ensure_identity(shared, "http://127.0.0.1:3001", None, host_id) == (key, host_id)
    assert ensure_identity(shared, APP, None, "web-2")[0] != key


async def test_credentials_are_renewed_at_half_life_and_after_a_disconnect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A host that stays disconnected also tries another gateway."""
    clock = Mock(monotonic=Mock(return_value=0.0))
    monkeypatch.setattr(renewal, "time", clock)
    monkeypatch.setattr(renewal, "ssl", Mock())
    access = NatsAccess(servers=("tls://192.0.2.1:4222",), roots="", jwt="jwt", lifetime=100.0)

    gateways: tuple[str, ...] = ()

    def respond(apps: tuple[str, ...], user: str | None) -> CheckInResponse:
        return CheckInResponse(
            app_url="", gateways=gateways, keys=(), nats=access if user else None
        )

    client = Mock(check_in=AsyncMock(side_effect=respond))
    nats = Mock()
    host = renewal.Renewal(client, nats, Mock(), lambda: ("shop",))
    steps = [  # the time, whether NATS is connected, and the totals of renewals and switches
        (0, False, 1, 0),
        (49, True, 1, 0),
        (50, True, 2, 0),
        (55, False, 3, 0),
        (60, False, 4, 1),
    ]
    for now, connected, renewals, switches in steps:
        clock.monotonic.return_value = now
        nats.connected = connected
        await host.check_in()
        assert nats.reconfigure.call_count == renewals
        assert client.prefer_another_gateway.call_count == switches
    nats.connected = True
    gateways = ("https://192.0.2.2:8443",)
    for _ in range(3):
        await host.check_in()
    assert nats.reconfigure.call_count == 5, "a new machine has a new NATS server"


def test_check_ins_back_off_only_when_an_outage_outlasts_a_restart() -> None:
    pauses = [renewal.extra_pause(seconds, 1.0) for seconds in (0, 15, 17, 20, 3_600)]
    assert pauses == [0, 0, 2, 5, 5]
    assert renewal.extra_pause(3_600, 0.5) == 2.5


def test_a_token_of_another_version_is_refused() -> None:
    start = TOKEN.encode().rpartition(".")[0]
    with pytest.raises(ValueError, match=r"incompatible version.*smartgw invite host"):
        JoinToken.parse(f"{start}.{encode64(b'[2]')}")


def test_a_token_is_found_in_the_saved_output() -> None:
    output = f"\nsh -c '...' - host --join {TOKEN.encode()} 3000\n\nRun this on the host.\n"
    assert JoinToken.parse(output) == JoinToken.parse(TOKEN.encode())


def test_a_truncated_token_is_refused() -> None:
    text = TOKEN.encode()
    for length in range(len(text)):
        with pytest.raises(ValueError, match="invalid join token"):
            JoinToken.parse(text[:length])
