"""Checks the private APIs under "Dependencies" in docs/internals/architecture.md.

An upgrade that renames one of them could otherwise turn an override off without any error. The
names that we use in nats-py are checked in test_nats_library.py.
"""

import argparse
import asyncio
import inspect
import subprocess
import sys
import tomllib
from importlib.metadata import version
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants

from smartgw.client.parser import Parser, _Formatter
from smartgw.control.api.server import Runner, _Connection, _Router, _Server
from tests.support.paths import REPO


@pytest.mark.parametrize(
    ("extra", "package"),
    [("gateway", "aiohttp"), ("gateway", "redis[hiredis]"), ("dns-providers", "dns-lexicon")],
)
def test_only_the_tested_minor_version_is_allowed(extra: str, package: str) -> None:
    major, minor = map(int, version(package.partition("[")[0]).split(".")[:2])
    project = tomllib.loads((REPO / "pyproject.toml").read_text())["project"]
    requirement = f"{package}>={major}.{minor},<{major}.{minor + 1}"
    assert requirement in project["optional-dependencies"][extra]


@pytest.mark.parametrize(
    ("subclass", "name"),
    [
        (Runner, "_make_server"),
        (_Router, "resolve"),
        (_Server, "__call__"),
        (_Connection, "_handle_request"),
        (_Connection, "finish_response"),
        (_Connection, "handle_error"),
        (Parser, "_check_value"),
        (_Formatter, "_fill_text"),
    ],
)
def test_the_overridden_methods_exist(subclass: type, name: str) -> None:
    override = vars(subclass)[name]
    original = getattr(subclass.__bases__[0], name)
    assert inspect.iscoroutinefunction(override) == inspect.iscoroutinefunction(original)
    assert list(inspect.signature(override).parameters) == list(
        inspect.signature(original).parameters
    )


async def test_aiohttp_builds_the_objects_whose_class_is_replaced() -> None:
    application = web.Application()
    runner = web.AppRunner(application, max_line_size=123)
    await runner.setup()
    try:
        server = runner.server
        assert type(application.router) is web.UrlDispatcher
        assert type(server) is web.Server
        assert server._kwargs["max_line_size"] == 123
        assert server._loop is server()._loop is asyncio.get_running_loop()
    finally:
        await runner.cleanup()


def test_our_connection_attributes_do_not_hide_those_of_aiohttp() -> None:
    assert not set(_Connection.__slots__).intersection(dir(web.RequestHandler))


@pytest.mark.parametrize("immediately", [True, False])
async def test_aiohttp_can_hold_back_the_headers_of_a_stream(immediately: bool) -> None:
    request = make_mocked_request("GET", "/")
    response = web.StreamResponse()
    response._send_headers_immediately = immediately
    await response.prepare(request)
    assert request.writer.send_headers.called == immediately  # type: ignore[attr-defined]


def test_the_private_attributes_of_argparse_exist() -> None:
    parser = argparse.ArgumentParser("tool", add_help=False)
    group = parser.add_argument_group("common")
    option, positional = group.add_argument("--option"), parser.add_argument("name")
    parser.set_defaults(action="list")
    assert parser._actions == [option, positional]
    assert parser._get_optional_actions() == group._group_actions == [option]
    assert parser._get_positional_actions() == [positional]
    assert parser._action_groups[-1] is group
    assert parser._defaults == {"action": "list"}
    assert parser._get_formatter()._prog == "tool"


@pytest.mark.extended
def test_lexicon_lists_its_providers_and_their_options() -> None:
    """Once imported, lexicon warns when Hypothesis inspects it, so this runs in a subprocess."""
    script = """
import argparse
from lexicon._private.discovery import find_missing_extras, find_providers, load_provider_module
installed = [name for name in find_providers() if not find_missing_extras(name)]
assert "cloudflare" in installed
for name in installed:
    parser = argparse.ArgumentParser(add_help=False)
    load_provider_module(name).Provider.configure_parser(parser)
    parser.parse_args([])  # This is how we learn the options. It exits if one is required.
"""
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("over_tls", [True, False])
async def test_asyncio_keeps_only_plain_streams_half_open(over_tls: bool) -> None:
    """Asyncio logs a warning if a protocol asks to keep a TLS connection half open."""
    protocol = asyncio.StreamReaderProtocol(asyncio.StreamReader())
    protocol._over_ssl = over_tls  # type: ignore[attr-defined]
    assert protocol.eof_received() is not over_tls


def test_hypothesis_gets_its_local_constants_from_the_replaced_function(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    get_constants = Mock(return_value=Constants())
    monkeypatch.setattr(providers, "_get_local_constants", get_constants)

    @settings(max_examples=50, derandomize=True)
    @given(st.lists(st.integers(), min_size=10))
    def draw_integers(numbers: list[int]) -> None:
        pass

    draw_integers()
    get_constants.assert_called_with()


@pytest.mark.extended
def test_nats_loads_without_aiohttp_which_stays_importable() -> None:
    script = """
import sys
from smartgw_hosts.nats_client.preload import import_nats_without_websockets
import_nats_without_websockets()
assert "nats.aio.client" in sys.modules and "aiohttp" not in sys.modules
import aiohttp
"""
    subprocess.run([sys.executable, "-c", script], check=True)
