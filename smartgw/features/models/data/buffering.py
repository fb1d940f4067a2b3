"""Buffers the bodies of model calls, and parses them in steps between other requests."""

import asyncio
from collections.abc import Callable

from smartgw.base.errors import Reason
from smartgw.base.fair_share import connection_key
from smartgw.features.models.data.body_reader import BadCall
from smartgw.features.models.data.call import MeteredCall
from smartgw.features.models.data.call_edits import (
    content_encoding,
)
from smartgw.features.models.data.call_errors import (
    invalid_body,
)
from smartgw.features.models.data.decompression import CODINGS, MAX_RATIO
from smartgw.features.models.data.held_body import PARSE_STEP_BYTES, HeldBody
from smartgw.features.models.data.layouts import FIXED_COST, RESPONSES
from smartgw.features.models.data.models import Catalogs, content_type
from smartgw.features.models.data.requested_model import is_form
from smartgw.proxy.plugins.body import body_limit_detail
from smartgw.proxy.proxy import Proxy
from smartgw.settings.gateway import Settings
from smartgw.transport.body_memory import BodyMemory
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import FilterAction
from smartgw.transport.headers import continue_response
from smartgw.transport.memory_limit import memory_limit


class BodyBuffers:
    """Holds the bodies of this process's calls, within `limits.buffered_body_bytes`.

    Args:
        on_complete: receives each call whose body has been parsed, and returns why it is refused.
    """

    def __init__(
        self,
        settings: Settings,
        proxy: Proxy,
        catalogs: Catalogs,
        on_complete: Callable[[Exchange, MeteredCall], Reason | None],
    ) -> None:
        self._proxy = proxy
        self._catalogs = catalogs
        self._on_complete = on_complete
        size, self._limit_name = memory_limit(settings).buffered_body_bytes(settings.limits)
        self._memory = BodyMemory(size)

    def configure(self, settings: Settings) -> None:
        """Apply settings to new requests."""
        size, self._limit_name = memory_limit(settings).buffered_body_bytes(settings.limits)
        self._memory.limit = size

    def start(self, exchange: Exchange, call: MeteredCall) -> Reason | FilterAction | None:
        """Start buffering the body of a call."""
        encoding = content_encoding(exchange.request)
        if encoding and encoding not in CODINGS:
            exchange.detail = "use one of gzip, deflate, br and zstd"
            return Reason.UNSUPPORTED_ENCODING
        media_type = content_type(exchange.request)
        is_json = call.format is not None or not is_form(media_type)
        layout = FIXED_COST if call.format is None else call.format.layout
        if call.stored is not None:
            is_json = True
            layout = RESPONSES
        length = max(0, exchange.request.length)
        if not self._memory.announce(connection_key(exchange.client), length, exchange.tenant):
            exchange.exceeded_limit = self._limit_name
            return Reason.OVERLOADED
        call.announced_bytes = length
        assert call.terms.llm is not None
        # Counting letters doubles the cost of a long body, but looking for the need costs too.
        is_short = 0 < length <= PARSE_STEP_BYTES and not encoding
        call.body = HeldBody(
            is_json=is_json,
            layout=layout,
            content_type=media_type,
            coding=CODINGS.get(encoding),
            counts_letters=is_short
            or self._catalogs.may_estimate(call.terms.catalog, call.terms.llm),
        )
        call.holding = True
        early_chunks, exchange.pending = exchange.pending or (), None
        for part in early_chunks:
            if (reason := self._buffer_chunk(exchange, call, part)) is not None:
                return reason
        if exchange.request_done:
            self._start_decompressing(exchange, call, call.body)
            return self._on_complete(exchange, call) if call.body.is_parsed else FilterAction.WAIT
        if exchange.request.expect:
            exchange.request.expect = False
            exchange.downstream.send_interim(continue_response())
        exchange.downstream.resume_reading()
        return FilterAction.WAIT

    def feed(self, exchange: Exchange, call: MeteredCall, payload: bytes) -> bool:
        """Check the size of a body so far. Return whether this chunk was buffered or refused."""
        limit = _body_limit(exchange, call)
        if limit is not None and exchange.received > limit:
            self._proxy.fail(exchange, Reason.BODY_TOO_LARGE, body_limit_detail(limit))
            return True
        if call.holding:
            reason = self._buffer_chunk(exchange, call, payload)
            if reason is not None:
                self._proxy.fail(exchange, reason, exchange.detail)
        return call.holding

    def end(self, exchange: Exchange, call: MeteredCall) -> None:
        """Handle the end of a request."""
        if call.body is None:
            return
        self._start_decompressing(exchange, call, call.body)
        if not call.body.is_parsed:
            return
        reason = self._on_complete(exchange, call)
        if not exchange.stopped:
            self._proxy.run(exchange, self._proxy.resume, reason)

    def release(self, exchange: Exchange, call: MeteredCall) -> None:
        """Release the buffered body of a call."""
        body, call.body = call.body, None
        if body is not None:
            client = connection_key(exchange.client)
            self._memory.release(client, call.buffered_bytes, exchange.tenant)
            self._memory.withdraw(client, call.announced_bytes)

    def _buffer_chunk(self, exchange: Exchange, call: MeteredCall, payload: bytes) -> Reason | None:
        """Buffer a chunk. Large bodies are parsed in steps, so that other requests can run."""
        body = call.body
        assert body is not None
        was_read = body.is_parsed
        body.feed(payload)
        # An ordinary body is parsed as fast as it arrives, and reading never has to pause.
        reason = self._parse_step(exchange, call, body) if was_read and body.is_sparse else None
        if reason is not None:
            return reason
        if not body.is_parsed:
            if was_read:
                self._schedule_parse(exchange, call)
            # Keep reading after the last chunk, or a client disconnect would go unnoticed.
            if exchange.received < exchange.request.length:
                exchange.downstream.pause_reading()
        return self._reserve_memory(exchange, call, body)

    def _start_decompressing(self, exchange: Exchange, call: MeteredCall, body: HeldBody) -> None:
        """Schedule the decompression of a complete body, if it is compressed."""
        if body.coding is not None:
            call.body_replaced = True
            body.start_decompressing()
            if not body.is_parsed:
                self._schedule_parse(exchange, call)

    def _schedule_parse(self, exchange: Exchange, call: MeteredCall) -> None:
        asyncio.get_running_loop().call_soon(
            self._proxy.run, exchange, self._continue_parsing, call
        )

    def _continue_parsing(self, exchange: Exchange, call: MeteredCall) -> None:
        """Parse the next step of a large body."""
        body = call.body
        if body is None or exchange.stopped:
            return
        reason = self._parse_step(exchange, call, body)
        if reason is not None:
            self._proxy.fail(exchange, reason, exchange.detail)
        elif not body.is_parsed:
            self._schedule_parse(exchange, call)
        elif exchange.request_done:
            self.end(exchange, call)
        else:
            exchange.downstream.resume_reading()

    def _parse_step(self, exchange: Exchange, call: MeteredCall, body: HeldBody) -> Reason | None:
        try:
            body.parse_step()
        except BadCall as error:
            return invalid_body(exchange, error)
        limit = _body_limit(exchange, call)
        if limit is not None and body.size > limit:
            exchange.detail = body_limit_detail(limit)
            return Reason.BODY_TOO_LARGE
        if body.is_overinflated:
            exchange.detail = f"the body expands more than {MAX_RATIO} times; send it uncompressed"
            return Reason.BODY_TOO_LARGE
        return self._reserve_memory(exchange, call, body)

    def _reserve_memory(
        self, exchange: Exchange, call: MeteredCall, body: HeldBody
    ) -> Reason | None:
        extra_bytes = body.memory - call.buffered_bytes
        if not extra_bytes:
            return None
        client = connection_key(exchange.client)
        if extra_bytes < 0:
            self._memory.release(client, -extra_bytes, exchange.tenant)
        elif not self._memory.reserve(client, extra_bytes, exchange.tenant):
            exchange.exceeded_limit = self._limit_name
            return Reason.OVERLOADED
        call.buffered_bytes += extra_bytes
        return None


def _body_limit(exchange: Exchange, call: MeteredCall) -> int | None:
    """Return the app's body limit, or the route's if it is lower and the body is buffered."""
    limit, routed = call.terms.max_body, exchange.routed
    if call.holding and routed is not None and routed.max_body_bytes is not None:
        return routed.max_body_bytes if limit is None else min(limit, routed.max_body_bytes)
    return limit
