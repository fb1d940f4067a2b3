"""Moving an app between two clusters, one of which has two workers.

These gateways let no write wait. test_waiting_writes.py covers the waiting.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from smartgw.cli.main import main
from smartgw.features.apps.records import App
from tests.support.clients.raw_http import RawResponse
from tests.support.clusters.federation import Federation
from tests.support.clusters.moving_app import Shop
from tests.support.gateways.gateway import Gateway, wait_until
from tests.support.gateways.rollout_gateways import gateway_name, wait_for_all_reports
from tests.support.state.state_stores import put

Cli = Callable[..., tuple[int, str]]


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Federation]:
    settings = {
        "upstream": {"max_connections_per_host": 2},
        "c2": {"processes": {"workers": 2}},
    }
    folder = tmp_path_factory.mktemp("moves")
    with Federation(folder, ("c1", "c2"), settings=settings) as running:
        wait_for_all_reports([*running.gateways.values()])
        yield running


@pytest.fixture
def cli(federation: Federation, capsys: pytest.CaptureFixture[str]) -> Cli:
    def run(*arguments: str, at: str = "c1") -> tuple[int, str]:
        endpoint = f"127.0.0.1:{federation.gateways[at].internal_port}"
        code = main(["apps", "move", *arguments, "--endpoint", endpoint])
        output = capsys.readouterr()
        return code, " ".join((output.err + output.out).split())

    return run


def assert_paused(response: RawResponse) -> None:
    assert response.status == 503
    assert b"app_moving" in response.body
    assert response.header("retry-after") == "1"
    assert response.header("x-smartgw-request-sent") == "none"


def websocket_handshake(shop: Shop) -> bytes:
    return (
        f"GET / HTTP/1.1\r\nHost: {shop.hostname}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    ).encode()


def waiting_for(gateway: Gateway, reason: str) -> list[dict[str, str]]:
    return [{"gateway": gateway_name(gateway), "reason": reason}]


@pytest.mark.smoke
def test_app_moves_from_its_formula_owner_back_and_to_any(federation: Federation, cli: Cli) -> None:
    shop = Shop(federation, "c1", "c2")
    assert shop.writers() == [b"c1", b"c1"]
    for target, writers in (
        ("c2", [b"c2", b"c2"]),
        ("c1", [b"c1", b"c1"]),
        ("any", [b"c1", b"c2"]),
    ):
        code, output = cli(shop.id, "--to", target)
        assert code == 0
        assert f"is now owned by {target}" in output
        assert ("would move its writes to c1" in output) == (target != "c1")
        assert shop.writers() == writers
    assert "already owned" in cli(shop.id, "--to", "any")[1]
    assert shop.api("GET", "")[1]["owner_epoch"] == 6


def test_bad_targets_are_refused_before_writes_pause(federation: Federation, cli: Cli) -> None:
    shop = Shop(federation, "c1")
    for at in federation.gateways:
        code, output = cli(shop.id, "--to", "c2", "--force", at=at)
        assert code == 1
        assert 'no healthy host in cluster "c2"' in output
    assert "choose c1, c2 or any" in cli(shop.id, "--to", "c3")[1]
    assert "is not moving" in cli(shop.id, "--abort")[1]
    assert "not registered" in cli("absent", "--to", "c2")[1]
    assert shop.api("GET", "")[1]["owner_epoch"] == 0


def test_held_move_pauses_only_writes_until_it_is_aborted(federation: Federation, cli: Cli) -> None:
    shop = Shop(federation, "c1", "c2")
    other = Shop(federation, "c1")
    assert "are paused" in cli(shop.id, "--to", "c2", "--hold")[1]
    for at, gateway in federation.gateways.items():
        assert_paused(shop.post(at))
        assert gateway.request(shop.hostname).body == b"c1"
    assert other.writers() == [b"c1", b"c1"]
    assert shop.move("any") == "move_in_progress"
    wait_until(lambda: "move_unfinished" in federation.gateways["c2"].problems(), 50)
    problem = federation.gateways["c2"].problems()["move_unfinished"]
    assert f"smartgw apps move {shop.id} --to c2" in problem["next_step"]

    federation.remove_host(shop.hosts["c2"])
    assert shop.move("c2") == "no_healthy_host"
    assert cli(shop.id, "--abort", at="c2")[0] == 0
    assert shop.writers() == [b"c1", b"c1"]
    # A command that was still waiting must not start the aborted move again.
    assert shop.move("c2", owner_epoch=1) == "move_superseded"
    assert shop.api("GET", "")[1]["owner"] is None


def test_commands_show_a_held_move(
    federation: Federation,
    cli: Cli,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def output(*arguments: str, at: str = "c1") -> str:
        main([*arguments, "--endpoint", f"127.0.0.1:{federation.gateways[at].internal_port}"])
        return " ".join(capsys.readouterr().out.split())

    shop = Shop(federation, "c1", "c2")
    assert cli(shop.id, "--to", "c2", "--hold")[0] == 0
    for at in federation.gateways:
        assert "503 app_moving" in output("explain", shop.hostname, "--method", "POST", at=at)
        read = output("explain", shop.hostname, at=at)
        assert "moves to c2, but this request is not affected" in read
        assert "app_moving" not in read
    assert "(moving to c2)" in output("apps", "list")
    assert "Writes are paused" in output("apps", "show", shop.id)
    assert f"smartgw apps move {shop.id} --abort" in cli(shop.id, "--to", "any")[1]

    assert cli(shop.id, "--to", "c2")[0] == 0
    assert "app_moving" not in output("explain", shop.hostname, "--method", "POST")
    wait_until(lambda: f"{shop.id} live public c2 " in output("apps", "list"))


def test_queued_writes_are_rejected_and_sent_ones_finish(federation: Federation) -> None:
    shop = Shop(federation, "c1", "c2")
    assert shop.move("c1")["phase"] == "moved"  # waits until the gateway has finished starting

    def in_flight() -> float | None:
        return federation.metric("c1", "smartgw_requests_in_flight")

    with ExitStack() as stack:
        first = stack.enter_context(shop.start_write("c1", "/slow"))
        wait_until(lambda: shop.received)
        second = stack.enter_context(shop.start_write("c1", "/slow"))
        # A forward on an open peer connection could otherwise take the host's last connection.
        wait_until(lambda: in_flight() == 2)
        queued = stack.enter_context(shop.start_write("c2", "/queued"))
        wait_until(lambda: in_flight() == 3)
        move = shop.move("c2")
        assert move["phase"] == "pausing"
        assert waiting_for(federation.gateways["c1"], "draining")[0] in move["unconfirmed"]
        assert ("c1", "/queued") not in shop.received
        shop.release.set()
        statuses = [client.read_response("POST").status for client in (first, second)]
        assert_paused(queued.read_response("POST"))
    assert statuses.count(200) == len(shop.received) >= 1
    assert shop.move("c2", at="c2")["phase"] == "moved"
    assert ("c1", "/queued") not in shop.received


def test_interrupted_request_does_not_change_the_owner(federation: Federation) -> None:
    shop = Shop(federation, "c1", "c2")
    assert shop.move("c1")["phase"] == "moved"  # waits until the gateway has finished starting
    gateway = federation.gateways["c1"]
    with shop.start_write("c1", "/slow") as client:
        wait_until(lambda: shop.received)
        with closing(HTTPConnection("127.0.0.1", gateway.internal_port)) as command:
            headers = {
                "Authorization": f"Bearer {gateway.operator_token()}",
                "Content-Type": "application/json",
            }
            command.request("POST", f"/api/v3/apps/{shop.id}/move", '{"to": "c2"}', headers)
            wait_until(lambda: shop.api("GET", "")[1]["moving_to"] == "c2")
        shop.release.set()
        assert client.read_response("POST").status == 200
    assert shop.move("c2", hold=True)["phase"] == "held"
    time.sleep(1.0)  # nothing shows when the interrupted request has ended
    assert shop.api("DELETE", "/move")[1].get("phase") == "aborted"
    assert shop.writers() == [b"c1", b"c1"]


def test_write_whose_client_left_delays_the_move_briefly(federation: Federation, cli: Cli) -> None:
    shop = Shop(federation, "c2", "c1", timeouts={"response_headers": 600})
    assert shop.move("c2")["phase"] == "moved"  # waits until the gateway has finished starting
    with shop.start_write("c1", "/slow"):
        wait_until(lambda: shop.received)
    assert shop.move("c1")["unconfirmed"] == waiting_for(federation.gateways["c2"], "draining")
    code, output = cli(shop.id, "--to", "c1")
    assert code == 0
    assert "ended" not in output
    shop.release.set()


@pytest.mark.parametrize("options", [(), ("--hold", "--force")], ids=["planned", "forced"])
def test_writes_that_outlast_the_drain_are_ended_and_counted(
    federation: Federation, cli: Cli, options: tuple[str, ...]
) -> None:
    shop = Shop(federation, "c2", "c1")
    other = Shop(federation, "c2")
    assert shop.move("c2")["phase"] == "moved"  # waits until the gateway has finished starting
    with ExitStack() as stack:
        unrelated = stack.enter_context(other.start_write("c1", "/slow"))
        # The host has two connections, so each case uses two of the three kinds of write.
        unanswered = stack.enter_context(federation.gateways["c1"].downstream())
        body, sent = (b"1", "partial") if options else (b"12", "full")
        head = f"POST /slow HTTP/1.1\r\nHost: {shop.hostname}\r\nContent-Length: 2\r\n\r\n"
        stream = stack.enter_context(shop.start_write("c2", "/stream"))
        assert stream.head().status == 200
        unanswered.send(head.encode(), body)
        wait_until(lambda: len(shop.begun) == 2)

        code, output = cli(shop.id, "--to", "c1", *options)
        assert code == 0
        assert "This move ended 2 requests" in output
        assert "without confirmation" not in output
        shop.release.set()
        other.release.set()
        ended = unanswered.read_response("POST")
        assert (ended.status, ended.header("x-smartgw-request-sent")) == (503, sent)
        assert b"may still have processed it" in ended.body
        assert not ended.header("retry-after")
        assert stream.read_to_end() == b"1"
        assert unrelated.read_response("POST").status == 200
    assert cli(shop.id, "--to", "c1")[0] == 0
    assert len(shop.begun) == 2
    assert shop.writers() == [b"c1", b"c1"]
    assert shop.move("c2")["ended_writes"] == 0


def test_websockets_are_closed_and_cannot_reopen_during_the_pause(federation: Federation) -> None:
    shop = Shop(federation, "c2", "c1")
    handshake = websocket_handshake(shop)
    clients = [gateway.downstream() for gateway in federation.gateways.values()]
    for client in clients:
        client.send(handshake)
        assert client.head().status == 101
    assert shop.move("c1", hold=True)["phase"] == "held"
    for client, gateway in zip(clients, federation.gateways.values(), strict=True):
        with client, gateway.downstream() as again:
            frame = client.read_to_end()
            assert (frame[0], frame[2:4]) == (0x88, (1001).to_bytes(2))
            again.send(handshake)
            assert again.head().status == 503
    assert shop.move("c1")["phase"] == "moved"


@pytest.mark.parametrize(
    ("epoch", "status"), [(1, 200), (4, 503)], ids=["pinned-in-place", "moved-away-and-back"]
)
def test_a_pin_in_place_interrupts_nothing_unlike_a_missed_move(
    federation: Federation, epoch: int, status: int
) -> None:
    """As in `gateways remove`, the directory changes too, and a gateway may apply that first."""
    shop = Shop(federation, "c2")
    gateway = federation.gateways["c2"]
    with gateway.downstream() as websocket, shop.start_write("c2", "/slow") as write:
        websocket.send(websocket_handshake(shop))
        assert websocket.head().status == 101
        wait_until(lambda: shop.received)
        federation.update_directory(changed={"c2": {"state": "gone"}})
        try:
            put(federation.clusters["c2"], App(shop.id, owner="c2", owner_epoch=epoch))
            wait_until(lambda: shop.api("GET", "", at="c2")[1]["owner_epoch"] == epoch)
            gateway.wait_until_settled()
            shop.release.set()
            assert write.read_response("POST").status == status
            is_closed = websocket.readable(0.5)
            assert is_closed == (status == 503)
        finally:
            federation.update_directory()


def test_concurrent_moves_to_different_targets_do_not_interleave(federation: Federation) -> None:
    shop = Shop(federation, "c1", "c2")
    with ThreadPoolExecutor() as pool:
        futures = [
            pool.submit(shop.move, target, at, hold=True)
            for target, at in (("c2", "c1"), ("any", "c2"))
        ]
        results = [future.result() for future in futures]
    (refusal,) = [result for result in results if isinstance(result, str)]
    assert refusal in ("move_in_progress", "move_superseded")
    assert shop.api("DELETE", "/move")[1]["owner_epoch"] == 2


def test_silent_gateway_is_named_and_only_force_skips_it(federation: Federation, cli: Cli) -> None:
    shop = Shop(federation, "c2", "c1")
    frozen = federation.gateways["c2"]
    with shop.start_write("c2", "/slow") as client:
        wait_until(lambda: shop.received)
        frozen.freeze()
        try:
            move = shop.move("c1")
            assert move["phase"] == "pausing"
            assert [row["gateway"] for row in move["unconfirmed"]] == [gateway_name(frozen)]
            held = cli(shop.id, "--to", "c1", "--hold", "--force")[1]
            assert f"run: smartgw apps move {shop.id} --to c1 --force" in held
            code, output = cli(shop.id, "--to", "c1", "--force")
        finally:
            frozen.thaw()
        assert code == 0
        assert "may still send writes to the old owner" in output
        assert f"without confirmation from: {gateway_name(frozen)}" in output
        # The gateway catches up, and ends the write that the old owner still has.
        aborted = client.read_response("POST")
        assert (aborted.status, aborted.header("x-smartgw-request-sent")) == (503, "full")
    shop.release.set()
    wait_until(lambda: shop.writers() == [b"c1", b"c1"])


def test_move_needs_force_while_the_directory_is_unknown(federation: Federation) -> None:
    shop = Shop(federation, "c2", "c1")
    gateway = federation.gateways["c1"]
    federation.write("c1", "c2")
    try:
        wait_until(lambda: b'"unknown"' in gateway.internal("/api/v3/discovery/owner?app=a")[1])
        assert [shop.move(target) for target in ("c2", "c1", "any")] == ["directory_unknown"] * 3
        assert shop.move("c2", force=True) == "directory_unknown"
        assert shop.api("GET", "")[1]["owner_epoch"] == 0
        assert shop.move("c1", force=True)["phase"] == "moved"
    finally:
        federation.update_directory()


def test_move_away_from_an_unlisted_owner_needs_force(federation: Federation) -> None:
    shop = Shop(federation, "c2", "c1")
    wait_until(lambda: shop.move("c2", at="c2")["phase"] == "moved")
    federation.update_directory("c2")
    try:
        assert shop.move("c1") == "owner_unlisted"
        assert shop.api("GET", "")[1]["moving_to"] is None
        assert shop.move("c1", force=True)["phase"] == "moved"
    finally:
        federation.update_directory()
