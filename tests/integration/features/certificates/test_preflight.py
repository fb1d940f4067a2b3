"""A check before an order fails on a wrong answer, but not when it gets none."""

import asyncio
import errno
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web

from smartgw.features.certificates.acme import preflight
from smartgw.features.certificates.acme.preflight import PreflightChecks
from smartgw.features.domains import prober
from smartgw.features.domains.proofs import HttpAnswer
from smartgw_certs.caa import CaaIssuer, CaaVerdict
from smartgw_dns.dns_answer import DnsAnswer
from tests.support.processes.servers import free_port

NAME = "shop.example.com"


async def check(port, *addresses, own=()):
    resolver = SimpleNamespace(addresses=AsyncMock(return_value=addresses))
    checks = PreflightChecks(resolver, lambda _: None, lambda: port, own, [port])
    return await checks.check_http(NAME, "token", "token.answer")


@pytest.mark.parametrize("code", [errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES])
@pytest.mark.parametrize(("body", "error"), [("token.answer", ""), ("other", "http_answer")])
async def test_an_address_that_this_machine_has_no_route_to_is_ignored(
    aiohttp_raw_server, monkeypatch, code, body, error
):
    async def fetch(file_check, resolve, check_address):
        if await resolve(NAME) == ("2001:db8::2",):
            return file_check.feed(HttpAnswer(fault=os.strerror(code)))
        return await prober.fetch(file_check, resolve, check_address)

    monkeypatch.setattr(preflight, "fetch", fetch)
    monkeypatch.setattr(asyncio, "open_connection", Mock(side_effect=OSError(code, "no route")))
    server = await aiohttp_raw_server(AsyncMock(return_value=web.Response(text=body)))
    assert (await check(server.port, "127.0.0.1", "2001:db8::2")).partition(":")[0] == error


async def test_a_timeout_does_not_fail_the_check(aiohttp_raw_server, monkeypatch):
    monkeypatch.setattr(prober, "FETCH_TIMEOUT", 0.05)
    done = asyncio.Event()

    async def hang(_):
        await done.wait()
        return web.Response()

    server = await aiohttp_raw_server(hang)
    assert await check(server.port, "127.0.0.1") == ""
    done.set()


async def test_a_closed_port_fails_the_check_unless_the_address_is_our_own():
    port = free_port()
    assert (await check(port, "127.0.0.1")).startswith("http_unreachable: 127.0.0.1")
    assert await check(port, "127.0.0.1", own=["127.0.0.1"]) == ""


@pytest.mark.parametrize(
    ("issuer", "tag", "verdict"),
    [
        ("ca.example", "issuemail", CaaVerdict.ALLOWED),
        ("ca.example", "IssueVMC", CaaVerdict.ALLOWED),
        ("ca.example", "future", CaaVerdict.UNCLEAR),
        ("other.example", "future", CaaVerdict.FORBIDDEN),
    ],
)
async def test_only_the_ca_can_tell_whether_it_knows_a_critical_tag(issuer, tag, verdict):
    answer = DnsAnswer(caa=((0, "issue", issuer), (128, tag, "x")))
    resolver = SimpleNamespace(resolve=AsyncMock(return_value=answer))
    checks = PreflightChecks(resolver, lambda _: None, lambda: 80)
    assert await checks.caa(NAME, CaaIssuer(["ca.example"], "account", "http-01")) is verdict
