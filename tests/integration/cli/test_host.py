"""Tests for `smartgw host`, configured by options or environment variables."""

import asyncio
import json
import os
import signal
import time
from pathlib import Path

import pytest

from smartgw.cli import main
from smartgw_hosts import keyfile
from smartgw_hosts.nats_client.client import NatsClient
from smartgw_hosts.protocol import challenge
from smartgw_hosts.protocol.challenge import Challenge, Proof
from smartgw_hosts.protocol.messages import Message, MessageKind, decode, subscription
from tests.support.apps.upstreams import Upstream, serve
from tests.support.cli.host import host
from tests.support.clients.raw_http import Downstream
from tests.support.demo.running_demo import is_open
from tests.support.gateways.gateway import wait_until
from tests.support.processes.servers import WAIT_TIMEOUT, Nats, free_port


def connect(port: int) -> Downstream:
    wait_until(lambda: is_open(f"127.0.0.1:{port}"))
    return Downstream(("127.0.0.1", port))


async def wait_for_message(
    nats_client: NatsClient, messages: list[Message], kind: MessageKind
) -> Message:
    async with asyncio.timeout(WAIT_TIMEOUT):
        while True:
            for message in messages:
                if message.kind is kind:
                    return message
            await asyncio.sleep(0.01)


@pytest.mark.extended
@pytest.mark.parametrize("raw", [False, True])
async def test_host_lifecycle(tmp_path: Path, raw: bool) -> None:
    """The host announces itself, signs challenges, relays, and leaves on SIGTERM."""
    key = tmp_path / "h.seed"
    public = keyfile.generate(key).public_key
    app = Upstream(serve)
    port = free_port()
    messages: list[Message] = []
    async with Nats() as nats:
        nats_client = NatsClient([nats.url], name="ear")
        nats_client.subscribe(
            subscription("c1"),
            lambda subject, payload: messages.append(
                decode(subject, payload, cluster="c1").check(public)
            ),
        )
        await nats_client.start()
        async with asyncio.timeout(WAIT_TIMEOUT):
            await nats_client.wait_connected()
        address = f"http://127.0.0.1:{port}"
        argv = ["--app", "shop", "--app", "bü", "--id", "h1", "--key", str(key), "--json"]
        variables = {
            "SMARTGW_HOST_TO": app.address,
            "SMARTGW_HOST_LISTEN": f"127.0.0.1:{port}",
            "SMARTGW_HOST_CLUSTER": "c1",
            "SMARTGW_HOST_NATS": f"{nats.url}, nats://127.0.0.1:1",
            "SMARTGW_HOST_WEIGHT": "7",
            "SMARTGW_HOST_APP": "not-this",
            "SMARTGW_HOST_RAW": "1" if raw else "no",
        }
        with host(*argv, **variables) as process:
            announced = (
                await wait_for_message(nats_client, messages, MessageKind.ANNOUNCE)
            ).description
            assert announced is not None
            assert (announced.address, announced.apps) == (address, ("shop", "bü"))
            assert announced.weight == 7

            def send_requests() -> None:
                host_challenge = Challenge(
                    os.urandom(32), "g1", "c1", "h1", address, public, time.time_ns() // 1_000_000
                )
                with connect(port) as client:
                    client.send(challenge.request(host_challenge))
                    answer = client.read_response("POST")
                    verdict = challenge.verify_response(host_challenge, answer.status, answer.body)
                    assert verdict.reason is Proof.OK
                    client.send(b"GET //a%2Fb HTTP/1.1\r\nHost: shop\r\n\r\n")
                    assert json.loads(client.read_response().body)["raw_target"] == "//a%2Fb"

            await asyncio.to_thread(send_requests)
            process.send_signal(signal.SIGTERM)
            await wait_for_message(nats_client, messages, MessageKind.LEAVE)
            _, log = await asyncio.to_thread(process.communicate, None, 10)
            assert process.returncode == 0
            lines = [json.loads(line)["message"] for line in log.splitlines()]
            assert any(text.startswith("host for shop, b\\xfc: listening on") for text in lines)
        await nats_client.stop()
    app.close()
    assert (tmp_path / "h.seed.boot").exists()


def test_the_host_serves_without_nats(tmp_path: Path) -> None:
    """A NATS outage affects neither the app nor the shutdown."""
    key = tmp_path / "h.seed"
    keyfile.generate(key)
    app = Upstream(serve)
    port = free_port()
    argv = ["--app", "shop", "--to", app.address, "--listen", f"127.0.0.1:{port}", "--cluster"]
    argv += ["c1", "--id", "h1", "--key", str(key), "--nats", f"nats://127.0.0.1:{free_port()}"]
    with host(*argv) as process:
        with connect(port) as client:
            client.send(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
            assert client.read_response().status == 200
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_TIMEOUT) == 0
    app.close()


VALID_OPTIONS = {
    "--app": "shop",
    "--to": "http://127.0.0.1:3000",
    "--announce": "http://10.0.0.5:9000",
    "--cluster": "c1",
    "--id": "h1",
    "--key": "h.seed",
    "--pin": "ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo",
}


@pytest.mark.parametrize(
    ("change", "expected_error"),
    [
        ({"--app": None}, "--app (or SMARTGW_HOST_APP)"),
        ({"--key": None}, "--key (or SMARTGW_HOST_KEY)"),
        ({"--header-file": "Authorization"}, "a header name and a file"),
        ({"--to": "nas.lan:3000"}, "did you mean http://nas.lan:3000?"),
        ({"--pin": None}, "add --pin"),
        ({"--pin": None, "--announce": "http://127.0.0.1:9000"}, "add --pin"),
        ({"--pin": None, "--listen": "127.0.0.1:9000"}, "add --pin"),
        ({"--listen": ":9000"}, "argument --listen"),
        ({"--listen": "localhost"}, "as 0.0.0.0:9000"),
        ({"--announce": None}, "--announce (or SMARTGW_HOST_ANNOUNCE)"),
        ({"--announce": "http://x/path"}, "argument --announce"),
        ({"--cluster": "a.b"}, "argument --cluster"),
        ({"--id": "a b"}, "argument --id"),
        ({"--weight": "0"}, "from 1 to 1000"),
        ({"--nats": "http://x"}, "argument --nats: a NATS server: expected nats://host:port"),
        ({"--nats": "nats://u:hush@h:99999"}, "argument --nats: a NATS server: expected"),
        ({"--nats": ""}, "argument --nats: a NATS server: expected"),
        ({"--region": "a\nb"}, "argument --region: 'a\\nb' must be printable"),
        ({"--region": "\udc80"}, "argument --region: '\\udc80' must be printable"),
        ({"--app-version": "1" * 65}, "at most 64 bytes"),
        ({"--listen": "127.0.0.1:3000"}, "same address"),
        ({"--to": "3000", "--listen": "127.0.0.1:3000"}, "same address"),
    ],
)
def test_invalid_options_are_usage_errors(
    change: dict[str, str | None], expected_error: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The error names the option and its valid form. The exit code is 2."""
    options = {**VALID_OPTIONS, **change}
    argv = [word for name, value in options.items() if value is not None for word in (name, value)]
    with pytest.raises(SystemExit) as exc_info:
        main.main(["host", *argv])
    assert exc_info.value.code == 2
    stderr = capsys.readouterr().err
    assert expected_error in stderr
    assert "hush" not in stderr


def test_an_invalid_variable_is_a_usage_error(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names the environment variable."""
    monkeypatch.setenv("SMARTGW_HOST_APP", "shop,,blog")
    argv = [
        word for name, value in VALID_OPTIONS.items() if name != "--app" for word in (name, value)
    ]
    with pytest.raises(SystemExit) as exc_info:
        main.main(["host", *argv])
    assert exc_info.value.code == 2
    assert "SMARTGW_HOST_APP: app id" in capsys.readouterr().err


@pytest.mark.parametrize("failure", ["missing", "open", "not a key", "port", "nkey", "ca"])
def test_a_startup_failure_prints_one_line(
    failure: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A startup failure exits with code 1."""
    key = tmp_path / "h.seed"
    other = tmp_path / "other"
    other.write_text("nothing of use")
    options = {**VALID_OPTIONS, "--key": str(key), "--listen": "127.0.0.1:9"}
    if failure != "missing":
        keyfile.generate(key)
    if failure == "open":
        key.chmod(0o644)
    if failure == "not a key":
        key.write_text("seed")
    options |= {
        "nkey": {"--nats-nkey": str(other)},
        "ca": {"--nats-ca": str(other)},
    }.get(failure, {})
    app = Upstream(serve)
    if failure == "port":
        options["--listen"] = f"127.0.0.1:{app.port}"
    try:
        assert main.main(["host", *(word for pair in options.items() for word in pair)]) == 1
    finally:
        app.close()
    error = capsys.readouterr().err
    assert error.startswith("smartgw host: ")
    assert error.count("\n") == 1


@pytest.mark.parametrize("target", ["http://127.0.0.1:3000", "3000", "docker"])
def test_a_host_without_a_token_is_told_how_to_get_one(
    target: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main.main(["host", target])
    assert "add --join with the token from `smartgw invite host" in capsys.readouterr().err
