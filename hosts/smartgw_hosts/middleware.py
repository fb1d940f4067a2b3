"""The SDK's middleware for ASGI and aiohttp: admits only gateways and guards writes."""

import asyncio
import json
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from functools import partial
from typing import Any, Final

# aiohttp is an optional dependency.
lazy from aiohttp import web
lazy from aiohttp.typedefs import Middleware

from smartgw_hosts.agent import HostAgent
from smartgw_hosts.protocol.challenge import (
    MAX_CHALLENGE_BYTES,
    NOT_A_GATEWAY,
    PATH,
    Answer,
    ChallengeResponder,
)
from smartgw_hosts.protocol.headers import OWNER_UNKNOWN_HEADER, TOKEN_HEADER
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.refusals import REQUEST_REFUSED, error_body
from smartgw_hosts.write_guard import Accept, NotOwner, WriteGuard

BODY_TIMEOUT: Final = 2.0
"""Timeout for reading a challenge body, equal to the gateway's challenge timeout."""

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
ASGIApp = Callable[[Scope, Receive, Send], Awaitable[None]]

_OWNER_UNKNOWN_TEXT = tuple(part.decode() for part in OWNER_UNKNOWN_HEADER)
_FORBIDDEN_BODY = error_body(403, REQUEST_REFUSED, NOT_A_GATEWAY)
_CLOSE = (b"connection", b"close")
_TIMEOUT_RESPONSE = Answer(
    408, error_body(408, REQUEST_REFUSED, "timed out reading the challenge body")
)


class SmartgwASGI:
    """ASGI middleware that answers challenges and rejects writes for apps owned by other clusters.

    Use `app.add_middleware(SmartgwASGI, agent=agent)` or `SmartgwASGI(app, agent)`. Requests that
    do not come from a gateway get 403, and all others go to `app`.

    ASGI does not identify connections, and servers may take `client` from a header. The response to
    a challenge therefore has a token, which the gateway repeats in each request.

    Args:
        agent: the HostAgent, or a ChallengeResponder with the host's key.
        guard: checks writes. Defaults to the agent's guard; False disables it.
    """

    def __init__(
        self,
        app: ASGIApp,
        agent: HostAgent | ChallengeResponder,
        *,
        guard: WriteGuard | bool = True,
    ) -> None:
        self._app = app
        self._responder = _responder(agent)
        self._guard = _guard(agent, guard)
        self._signers: dict[bytes, PublicKey] = {}  # by token, one for each trusted key

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_http = scope["type"] == "http"
        if is_http and _is_challenge(scope):
            await self._challenge(scope, receive, send)
        elif scope["type"] != "lifespan" and not self._responder.trusts(self._take_signer(scope)):
            if is_http:
                await _send_asgi_response(send, 403, _FORBIDDEN_BODY, _CLOSE)
            else:
                await send({"type": "websocket.close"})  # the server responds with 403
        elif not is_http or self._guard is None:
            await self._app(scope, receive, send)
        else:
            verdict = self._guard.check_request(scope["method"], scope["headers"])
            if isinstance(verdict, NotOwner):
                await _send_asgi_response(send, 421, verdict.body, verdict.header)
            else:
                flagged = send if verdict is Accept.SURE else _with_owner_unknown_header(send)
                await self._app(scope, receive, flagged)

    def _take_signer(self, scope: Scope) -> PublicKey | None:
        """Return the key behind a request's token, and hide the token from the app."""
        for name, value in scope["headers"]:
            if name == TOKEN_HEADER:
                scope["headers"] = [pair for pair in scope["headers"] if pair[0] != TOKEN_HEADER]
                return self._signers.get(value)
        return None

    def _token_for(self, signer: PublicKey) -> str:
        tokens = {key: token for token, key in self._signers.items() if self._responder.trusts(key)}
        tokens.setdefault(signer, secrets.token_urlsafe(16).encode())
        self._signers = {token: key for key, token in tokens.items()}
        return tokens[signer].decode()

    async def _challenge(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            async with asyncio.timeout(BODY_TIMEOUT):
                body = await _asgi_body(receive)
        except TimeoutError:
            status, answer, signer = _TIMEOUT_RESPONSE
        else:
            if body is None:
                return
            # ASGI cannot distinguish an empty query (`?`) from none. Any other query is passed on
            # and rejected.
            query = b"?" + scope["query_string"] if scope.get("query_string") else b""
            status, answer, signer = _answer(
                self._responder,
                method=scope["method"].encode("latin-1"),
                raw_target=PATH + query,
                headers=scope["headers"],
                body=body,
            )
        if signer is not None:
            answer = json.dumps(json.loads(answer) | {"token": self._token_for(signer)}).encode()
        await _send_asgi_response(send, status, answer)


async def _send_asgi_response(
    send: Send, status: int, answer: bytes, *extra_headers: tuple[bytes, bytes]
) -> None:
    headers = [
        (b"content-type", b"application/json"),
        (b"content-length", b"%d" % len(answer)),
        (b"cache-control", b"no-store"),
        *extra_headers,
    ]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": answer})


def _with_owner_unknown_header(send: Send) -> Send:
    """Return a `send` that adds the flag for writes with an unknown owner."""

    async def send_with_header(event: MutableMapping[str, Any]) -> None:
        if event["type"] == "http.response.start":
            event = {**event, "headers": [*event.get("headers", ()), OWNER_UNKNOWN_HEADER]}
        await send(event)

    return send_with_header


def _is_challenge(scope: Scope) -> bool:
    """Return whether the path is exactly the challenge path. Gateways use no other spelling."""
    raw: bytes | None = scope.get("raw_path")
    if raw is None:
        # `%63hallenge` also matches once decoded, but the gateway blocks every spelling of the
        # path.
        return bool(scope["path"].encode("utf-8", "surrogateescape") == PATH)
    return raw == PATH


async def _asgi_body(receive: Receive) -> bytes | None:
    """Read the body until it exceeds the challenge size limit. Return None on disconnect."""
    body = b""
    while len(body) <= MAX_CHALLENGE_BYTES:
        event = await receive()
        if event["type"] == "http.disconnect":
            return None
        body += event.get("body", b"")[: MAX_CHALLENGE_BYTES + 1]
        if not event.get("more_body", False):
            break
    return body


class _GatewayConnections:
    """The key that has signed the challenge on each connection."""

    def __init__(self) -> None:
        self.signers: dict[asyncio.Transport, PublicKey] = {}
        self._prune_at = 0

    def add(self, transport: asyncio.Transport, signer: PublicKey) -> None:
        # aiohttp does not tell middleware when a connection closes.
        if len(self.signers) >= self._prune_at:
            self.signers = {
                item: key for item, key in self.signers.items() if not item.is_closing()
            }
            self._prune_at = 2 * len(self.signers)
        self.signers[transport] = signer


def aiohttp_middleware(
    agent: HostAgent | ChallengeResponder, *, guard: WriteGuard | bool = True
) -> Middleware:
    """Return middleware that answers challenges and rejects writes for other clusters' apps.

    Requests that do not come from a gateway get 403.

    Put it first: `web.Application(middlewares=[aiohttp_middleware(agent)])`. `guard` checks writes;
    it defaults to the agent's guard, and False disables it. Streamed responses do not get the
    unknown-owner header.
    """
    responder, write_guard = _responder(agent), _guard(agent, guard)
    connections = _GatewayConnections()

    def make_response(status: int, body: bytes, *extra_headers: tuple[bytes, bytes]) -> Any:
        headers = {"Cache-Control": "no-store"}
        headers |= {name.decode(): value.decode() for name, value in extra_headers}
        return web.Response(
            status=status, body=body, content_type="application/json", headers=headers
        )

    @web.middleware
    async def answer_challenge(request: Any, handler: Any) -> Any:
        if request.raw_path.encode("utf-8", "surrogateescape") == PATH:
            status, answer, signer = await _aiohttp_answer(responder, request)
            if signer is not None and request.transport is not None:
                connections.add(request.transport, signer)
            return make_response(status, answer)
        if not responder.trusts(connections.signers.get(request.transport)):
            refusal = make_response(403, _FORBIDDEN_BODY)
            refusal.force_close()
            return refusal
        verdict: Accept | NotOwner = Accept.SURE
        if write_guard is not None:
            verdict = write_guard.check_request(request.method, request.raw_headers)
        if isinstance(verdict, NotOwner):
            return make_response(421, verdict.body, verdict.header)
        if verdict is Accept.SURE:
            return await handler(request)
        try:
            response = await handler(request)
        except web.HTTPException as error:
            error.headers.add(*_OWNER_UNKNOWN_TEXT)
            raise
        if not response.prepared:
            response.headers.add(*_OWNER_UNKNOWN_TEXT)
        return response

    return answer_challenge


async def _aiohttp_answer(responder: ChallengeResponder, request: web.Request) -> Answer:
    body = b""
    try:
        async with asyncio.timeout(BODY_TIMEOUT):
            while len(body) <= MAX_CHALLENGE_BYTES:
                piece = await request.content.read(MAX_CHALLENGE_BYTES + 1 - len(body))
                if not piece:
                    break
                body += piece
    except TimeoutError:
        return _TIMEOUT_RESPONSE
    return _answer(
        responder,
        method=request.method.encode("latin-1"),
        raw_target=PATH,
        headers=request.raw_headers,
        body=body,
    )


def _responder(source: HostAgent | ChallengeResponder) -> ChallengeResponder:
    return source.responder if isinstance(source, HostAgent) else source


def _guard(source: HostAgent | ChallengeResponder, guard: WriteGuard | bool) -> WriteGuard | None:
    if isinstance(guard, WriteGuard):
        if not isinstance(source, HostAgent):
            source.on_notice = guard.learn
        elif guard is not source.guard:
            source.responder.on_notice = partial(_tell_all, (source.guard, guard))
        return guard
    return source.guard if guard and isinstance(source, HostAgent) else None


def _tell_all(guards: Iterable[WriteGuard], notice: str) -> None:
    for guard in guards:
        guard.learn(notice)


def _answer(
    responder: ChallengeResponder,
    method: bytes,
    raw_target: bytes,
    headers: Iterable[tuple[bytes, bytes]],
    body: bytes,
) -> Answer:
    now_ms = time.time_ns() // 1_000_000
    return responder.answer(method, raw_target, headers, body, time.monotonic(), now_ms)
