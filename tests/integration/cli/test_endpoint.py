"""Tests for how a command selects its gateway and its token."""

import asyncio
import threading
from pathlib import Path

import pytest
from aiohttp import web

from smartgw.cli.client import (
    ApiClient,
    ApiEndpoint,
    Unreachable,
    ask,
    ask_each,
    endpoints,
    name_silent,
)
from smartgw.cli.errors import CommandError
from smartgw.commands import main
from tests.support.api.server import serving


@pytest.fixture(autouse=True)
def bare(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("ENDPOINT", "TOKEN", "TOKEN_FILE"):
        monkeypatch.delenv(f"SMARTGW_{name}", raising=False)


def found(folder: Path | None, *words: str) -> list[ApiEndpoint]:
    named = [] if folder is None else ["--dir", str(folder)]
    return endpoints(main._parser("hosts").parse_args(["hosts", *named, *words]))


def test_where_the_endpoint_comes_from(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """12.4: the order is the option, SMARTGW_ENDPOINT, a demo, then the default."""
    assert found(None) == [ApiEndpoint("127.0.0.1:9080")]
    folder = tmp_path / ".demo"
    folder.mkdir()
    demo = folder / "demo.json"
    for broken in ("", "[]", "{", '{"clusters": [{"internal": "127.0.0.1:9"}, {"x": 1}]}'):
        demo.write_text(broken)
        assert found(None) == [ApiEndpoint("127.0.0.1:9080")]
        with pytest.raises(CommandError, match="no demo found in this directory"):
            found(folder)
        assert found(folder, "--endpoint", "h:1") == [ApiEndpoint("h:1")]
    demo.write_text('{"clusters": [{"internal": "127.0.0.1:9"}], "tokens": null}')
    assert found(folder) == [ApiEndpoint("127.0.0.1:9")]
    demo.write_text(
        '{"clusters": [{"internal": "h:1"}, {"internal": "h:2"}], "tokens": {"service": "t"}}'
    )
    assert found(folder) == [ApiEndpoint("h:1", "t"), ApiEndpoint("h:2", "t")]
    assert found(folder, "--endpoint", "h:2") == [ApiEndpoint("h:2", "t")]
    # The demo's token is not sent to other gateways.
    monkeypatch.setenv("SMARTGW_ENDPOINT", "[::1]:9080")
    assert found(folder) == [ApiEndpoint("[::1]:9080")]
    assert found(folder, "--endpoint", "127.0.0.1:7") == [ApiEndpoint("127.0.0.1:7")]


def test_where_the_token_comes_from(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """12.4: the order is the options, the environment, then the demo."""
    file, other = tmp_path / "token", tmp_path / "other"
    file.write_text("from-file\n")
    other.write_text("from-other\n")
    monkeypatch.setenv("SMARTGW_TOKEN_FILE", str(file))
    assert found(None)[0].token == "from-file"
    monkeypatch.setenv("SMARTGW_TOKEN", "from-env")
    assert found(None)[0].token == "from-env"
    assert found(None, "--token-file", str(other))[0].token == "from-other"
    assert found(None, "--token", "given")[0].token == "given"
    with pytest.raises(CommandError, match="cannot read the token"):
        found(None, "--token-file", str(tmp_path / "none"))
    assert "given" not in repr(found(None, "--token", "given"))


@pytest.mark.parametrize("text", ["", "\n", "se cret", "secret\nother", "secret\x00", "x" * 20_000])
def test_what_cannot_be_a_token_is_not_shown(tmp_path: Path, text: str) -> None:
    """12.4: an empty or corrupt token file is reported without printing its contents."""
    file = tmp_path / "token"
    file.write_text(text)
    for words in (["--token-file", str(file)], ["--token", text]):
        with pytest.raises(CommandError, match="does not contain a valid token") as refused:
            found(None, *words)
        assert "secret" not in str(refused.value)


async def test_a_change_without_an_answer_may_be_made(tmp_path: Path) -> None:
    """10.3: a request that was sent is neither reported as unreachable nor retried elsewhere."""
    asked: list[str] = []

    async def go_away(request: web.Request) -> web.Response:
        asked.append(request.method)
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    application = web.Application()
    application.router.add_route("*", "/x", go_away)
    async with serving(application) as address:
        gateways = [ApiEndpoint(address), ApiEndpoint(address)]
        for method in ("PUT", "DELETE", "POST"):
            with pytest.raises(Unreachable, match="may still have been applied") as refused:
                await asyncio.to_thread(ApiClient(*gateways).request, method, "/x", {})
            assert refused.value.changed
        with pytest.raises(Unreachable, match="cannot reach a gateway") as refused:
            await asyncio.to_thread(ApiClient(*gateways).request, "GET", "/x")
        assert not refused.value.changed
    assert asked == ["PUT", "DELETE", "POST", "GET", "GET"]


@pytest.mark.parametrize(
    "address", ["127.0.0.1:1", "h:0", "h:65536", "ftp://h", "http://h/path", "http://[", "a b"]
)
def test_nobody_there(address: str) -> None:
    """12.4: the error suggests a fix."""
    with pytest.raises(Unreachable, match="--endpoint HOST:PORT"):
        ask(ApiEndpoint(address), "GET", "/x")


def test_all_gateways_are_asked_at_once(capsys: pytest.CaptureFixture[str]) -> None:
    """12.4: partial results are returned, and each failed gateway is listed with its error."""
    together = threading.Barrier(3, timeout=30)

    def question(gateway: ApiEndpoint) -> dict[str, str]:
        together.wait()
        if gateway.address == "b:1":
            raise CommandError("is not ready; ask again")
        if gateway.address == "c:1":
            raise Unreachable("cannot reach a gateway at c:1 (refused); start one")
        return {"said": gateway.address}

    found = ask_each([ApiEndpoint("a:1"), ApiEndpoint("b:1"), ApiEndpoint("c:1")], question)
    assert found[0] == {"endpoint": "a:1", "said": "a:1"}
    assert name_silent("hosts", found) == 1
    assert capsys.readouterr().err.splitlines() == [
        "smartgw hosts: b:1: is not ready",
        "smartgw hosts: cannot reach a gateway at c:1 (refused)",
    ]
    assert name_silent("hosts", found[:1]) == 0


def test_what_all_refuse_is_told_once(capsys: pytest.CaptureFixture[str]) -> None:
    """12.4: an invalid query fails everywhere, so the error and the fix are printed once."""
    found = [{"endpoint": name, "error": "client: no address; write 192.0.2.1"} for name in "ab"]
    assert name_silent("explain", found) == 1
    told = "smartgw explain: client: no address; write 192.0.2.1\n"
    assert capsys.readouterr().err == told


def test_a_fault_of_ours_is_not_an_answer() -> None:
    """12.4: an error that did not come from a gateway aborts the command."""
    with pytest.raises(ZeroDivisionError):
        ask_each([ApiEndpoint("a:1")], lambda gateway: {"x": 1 // 0})
