"""Tests for how a command selects its gateway and its token."""

import asyncio
import threading
from pathlib import Path

import pytest
from aiohttp import web

from smartgw.cli import main
from smartgw.client.client import (
    DEFAULT_ENDPOINT,
    ApiClient,
    ApiEndpoint,
    Unreachable,
    query_gateways,
    report_failed_gateways,
    select_gateway,
    send_api_request,
)
from smartgw.client.errors import CommandError
from tests.support.api.server import serving
from tests.support.demo.running_demo import plant_demo


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("ENDPOINT", "TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"SMARTGW_{name}", raising=False)


def resolve_endpoint(folder: Path | None, *args: str) -> ApiEndpoint:
    dir_args = [] if folder is None else ["--dir", str(folder)]
    return select_gateway(main.make_parser().parse_args(["hosts", *dir_args, *args]))


def test_endpoint_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The order is the option, SMARTGW_ENDPOINT, a demo, then the default."""
    assert resolve_endpoint(None) == ApiEndpoint(DEFAULT_ENDPOINT)
    demo = plant_demo(tmp_path, "127.0.0.1:9")
    folder = demo.parent
    running = demo.read_text()
    for broken in ("", "[]", "{"):
        demo.write_text(broken)
        assert resolve_endpoint(None) == ApiEndpoint(DEFAULT_ENDPOINT)
        with pytest.raises(CommandError, match="no machine or running demo"):
            resolve_endpoint(folder)
        assert resolve_endpoint(folder, "--endpoint", "h:1") == ApiEndpoint("h:1")
    demo.write_text(running)
    assert resolve_endpoint(None) == ApiEndpoint("127.0.0.1:9")
    # A variable that names a gateway takes precedence, unless --dir names the demo.
    monkeypatch.setenv("SMARTGW_LISTEN__INTERNAL", "127.0.0.1:8")
    assert resolve_endpoint(None) == ApiEndpoint("127.0.0.1:8")
    assert resolve_endpoint(folder) == ApiEndpoint("127.0.0.1:9")
    monkeypatch.setenv("SMARTGW_ENDPOINT", "[::1]:9080")
    assert resolve_endpoint(folder) == ApiEndpoint("[::1]:9080")
    assert resolve_endpoint(folder, "--endpoint", "127.0.0.1:7") == ApiEndpoint("127.0.0.1:7")


@pytest.mark.parametrize("address", ["10.0.0.1:80", "example.com:80", "127.0.0.1.example:80", ""])
def test_a_demo_must_listen_on_loopback(tmp_path: Path, address: str) -> None:
    """Planted files cannot direct a command to another server."""
    plant_demo(tmp_path, address)
    with pytest.raises(CommandError, match="does not listen on 127"):
        resolve_endpoint(None)


def test_a_killed_demo_is_ignored_although_its_process_id_is_in_use(tmp_path: Path) -> None:
    lock = plant_demo(tmp_path, "127.0.0.1:9").with_name("demo.lock")
    assert resolve_endpoint(None) == ApiEndpoint("127.0.0.1:9")
    lock.unlink()
    lock.touch()
    assert resolve_endpoint(None) == ApiEndpoint(DEFAULT_ENDPOINT)


def test_a_demo_that_others_can_write_to_is_ignored(tmp_path: Path) -> None:
    plant_demo(tmp_path, "127.0.0.1:9").chmod(0o666)
    assert resolve_endpoint(None) == ApiEndpoint(DEFAULT_ENDPOINT)


def test_token_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The order is the options, then the environment."""
    file, other = tmp_path / "token", tmp_path / "other"
    file.write_text("from-file\n")
    other.write_text("from-other\n")
    monkeypatch.setenv("SMARTGW_TOKEN_FILE", str(file))
    assert resolve_endpoint(None).token == "from-file"
    monkeypatch.setenv("SMARTGW_TOKEN", "from-env")
    assert resolve_endpoint(None).token == "from-env"
    assert resolve_endpoint(None, "--token-file", str(other)).token == "from-other"
    assert resolve_endpoint(None, "--token", "given").token == "given"
    with pytest.raises(CommandError, match="cannot read the token"):
        resolve_endpoint(None, "--token-file", str(tmp_path / "none"))
    assert "given" not in repr(resolve_endpoint(None, "--token", "given"))


@pytest.mark.parametrize("text", ["", "\n", "se cret", "secret\nother", "secret\x01", "x" * 20_000])
def test_a_malformed_token_is_not_printed(tmp_path: Path, text: str) -> None:
    """An empty or corrupt token file is reported without printing its contents."""
    file = tmp_path / "token"
    file.write_text(text)
    for args in (["--token-file", str(file)], ["--token", text]):
        with pytest.raises(CommandError, match="does not contain a valid token") as exc_info:
            resolve_endpoint(None, *args)
        assert "secret" not in str(exc_info.value)


async def test_an_unanswered_write_is_reported_as_possibly_applied(tmp_path: Path) -> None:
    """A request that was sent is neither reported as unreachable nor retried."""
    methods: list[str] = []

    async def drop_connection(request: web.Request) -> web.Response:
        methods.append(request.method)
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    application = web.Application()
    application.router.add_route("*", "/x", drop_connection)
    async with serving(application) as address:
        api = ApiClient(ApiEndpoint(address))
        for method in ("PUT", "DELETE", "POST"):
            with pytest.raises(Unreachable, match="may still have been applied") as exc_info:
                await asyncio.to_thread(api.request, method, "/x", {})
            assert exc_info.value.changed
        with pytest.raises(Unreachable, match="cannot reach a gateway") as exc_info:
            await asyncio.to_thread(api.request, "GET", "/x")
        assert not exc_info.value.changed
    assert methods == ["PUT", "DELETE", "POST", "GET"]


@pytest.mark.parametrize(
    "address", ["127.0.0.1:1", "h:0", "h:65536", "ftp://h", "http://h/path", "http://[", "a b"]
)
def test_an_unreachable_gateway_is_reported(address: str) -> None:
    """The error suggests a fix."""
    with pytest.raises(Unreachable, match="--endpoint HOST:PORT"):
        send_api_request(ApiEndpoint(address), "GET", "/x")


@pytest.mark.parametrize(
    ("address", "fix"), [("127.0.0.1:1", "smartgw login"), ("https://127.0.0.1:1", "check the URL")]
)
def test_the_fix_also_suits_a_machine_without_a_gateway(address: str, fix: str) -> None:
    with pytest.raises(Unreachable, match=fix):
        send_api_request(ApiEndpoint(address), "GET", "/x")


def test_all_gateways_are_queried_concurrently(capsys: pytest.CaptureFixture[str]) -> None:
    """Partial results are returned, and each failed gateway is listed with its error."""
    barrier = threading.Barrier(3, timeout=30)

    def query(gateway: ApiEndpoint) -> dict[str, str]:
        barrier.wait()
        if gateway.address == "b:1":
            raise CommandError("is not ready; ask again")
        if gateway.address == "c:1":
            raise Unreachable("cannot reach a gateway at c:1 (refused); start one")
        return {"said": gateway.address}

    results = query_gateways([ApiEndpoint("a:1"), ApiEndpoint("b:1"), ApiEndpoint("c:1")], query)
    assert results[0] == {"endpoint": "a:1", "said": "a:1"}
    assert report_failed_gateways("hosts", results) == 1
    assert capsys.readouterr().err.splitlines() == [
        "smartgw hosts: b:1: is not ready",
        "smartgw hosts: cannot reach a gateway at c:1 (refused)",
    ]
    assert report_failed_gateways("hosts", results[:1]) == 0


def test_an_error_from_all_gateways_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    """An invalid query fails everywhere, so the error and the fix are printed once."""
    found = [{"endpoint": name, "error": "client: no address; write 192.0.2.1"} for name in "ab"]
    assert report_failed_gateways("explain", found) == 1
    expected = "smartgw explain: client: no address; write 192.0.2.1\n"
    assert capsys.readouterr().err == expected


def test_an_internal_error_is_propagated() -> None:
    """An error that did not come from a gateway aborts the command."""
    with pytest.raises(ZeroDivisionError):
        query_gateways([ApiEndpoint("a:1")], lambda gateway: {"x": 1 // 0})
