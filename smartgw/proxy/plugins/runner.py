"""Runs a request's plugins and performs the I/O that they request."""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from smartgw.base.errors import Reason
from smartgw.proxy.plugins.caching import keep_uncacheable
from smartgw.proxy.plugins.forward_auth import AuthRequest
from smartgw.proxy.plugins.ip_filter import IpFilterPlugin
from smartgw.proxy.plugins.password_checks import PasswordChecks
from smartgw.proxy.plugins.passwords import CheckPassword
from smartgw.proxy.plugins.plugin import (
    Decide,
    Decision,
    Plugin,
    PluginOperation,
    PluginRefusal,
    ResultCallback,
)
from smartgw.proxy.plugins.python.plugin import CallPython
from smartgw.proxy.plugins.rate_limit import ChargeOperation, PluginLimits
from smartgw.routing import cors
from smartgw.routing.rules.routed import PluginAnswer, PluginResponse, Routed
from smartgw.transport import headers
from smartgw.transport.exchange import Exchange
from smartgw.transport.exchange_handler import ExchangeHandler, FilterAction
from smartgw_hosts.http.heads import MARK, ResponseHead
from smartgw_hosts.http.syntax import HeadLimits
from smartgw_hosts.protocol.rate_limited_log import RateLimitedLogger
from smartgw_hosts.tasks import Tasks

if TYPE_CHECKING:
    from smartgw.proxy.limits.shared_counters import SharedCounters
    from smartgw.proxy.plugins.login_services import LoginServices
    from smartgw.proxy.plugins.python.process import PythonFiles
    from smartgw.settings.sections.plugins import PluginsConfig
    from smartgw.transport.upstream.pools import Pools


_LOG_INTERVAL_SECONDS: Final = 10.0
_log = RateLimitedLogger(_LOG_INTERVAL_SECONDS, logging.getLogger(__name__))

_MARKED_INITIALS = b"SsVvAa"
"""First letters of Set-Cookie, Vary and Access-Control-*, to skip most name lookups."""
_BODILESS = (204, 304)
"""Statuses whose responses have no Content-Length (RFC 9110 8.6)."""


class PluginRunner:
    """Runs plugins in order for a request, and in reverse order for its response.

    A response passes through every plugin, even if an early plugin generated it.

    Attributes:
        head_bounds: no plugin may grow a head beyond these limits.
    """

    def __init__(
        self,
        handler: ExchangeHandler,
        pools: Pools,
        store: Callable[[], SharedCounters | None],
    ) -> None:
        """`store`: see `PluginLimits`."""
        self.head_bounds = HeadLimits()
        self._settings: PluginsConfig | None = None
        self._handler = handler
        self._pools = pools
        self._names = headers.response_names()
        self._store = store
        self._limits = PluginLimits(store)
        self._passwords: PasswordChecks | None = None
        self._logins: LoginServices | None = None
        self._files: PythonFiles | None = None
        self._tasks = Tasks()

    @property
    def passwords(self) -> PasswordChecks:
        """This process's password checks, which the sign-in form uses too."""
        if self._passwords is None:
            self._passwords = PasswordChecks(self._store)
        return self._passwords

    def configure(self, settings: PluginsConfig) -> None:
        """Apply the Python plugin settings, restarting plugin processes if they changed."""
        if settings != self._settings:
            self._settings = settings
            if self._files is not None:
                self._files.retire()
                self._files = None

    async def stop(self) -> None:
        """Cancel all pending plugin operations."""
        self._limits.stop()
        await self._tasks.stop()
        if self._passwords is not None:
            await self._passwords.stop()
        if self._files is not None:
            self._files.stop()
        if self._logins is not None:
            self._logins.stop()

    # ---- requests ----

    def request(
        self, exchange: Exchange, routed: Routed, dry_run: bool = False
    ) -> Reason | FilterAction | None:
        """Run the request's remaining plugins. The return value is that of a filter.

        With `dry_run`, no operation is performed, and WAIT means that the decision of the plugin
        at `routed.next_plugin` is unknown.
        """
        while routed.next_plugin < len(routed.plugins):
            plugin, result = cast("Plugin", routed.plugins[routed.next_plugin]), routed.io_result
            head = exchange.request
            target = routed.target
            if result is None:
                if plugin.is_selective and not plugin.is_exempt(head.target):
                    routed.is_restricted = True
                outcome = plugin.request(exchange, routed)
                if outcome is not None and (plugin.prompts or isinstance(outcome, CheckPassword)):
                    outcome = _address_refusal(exchange, routed) or outcome
            else:
                routed.io_result = None
                outcome = plugin.resume_request(exchange, routed, result)
            if exchange.request is not head or routed.target is not target:
                lines = exchange.request.lines
                excess = _excess(self.head_bounds, lines, routed.target or head.target)
                if excess and (routed.target is not target or _grew(head.lines, lines)):
                    exchange.request = head
                    outcome = _too_large(plugin, "request", excess)
            if routed.added or isinstance(outcome, PluginAnswer):
                answer_lines = outcome.lines if isinstance(outcome, PluginAnswer) else ()
                excess = _excess(self.head_bounds, [*routed.added, *answer_lines], b"")
                if excess:
                    routed.added = []
                    outcome = _too_large(plugin, "response", excess)
            if outcome is None:
                routed.next_plugin += 1
            elif isinstance(outcome, PluginOperation):
                if not dry_run:
                    routed.io_result = self._perform(exchange, outcome, self._on_request_result)
                elif isinstance(outcome, ChargeOperation):
                    routed.io_result = self._limits.peek(exchange, outcome)
                if routed.io_result is None:
                    return FilterAction.WAIT
            elif isinstance(outcome, PluginRefusal):
                exchange.detail = _client_detail(outcome)
                routed.added += outcome.lines
                return outcome.reason
            else:
                routed.answer = outcome
                return FilterAction.REPLY
        return None

    def _perform(
        self, exchange: Exchange, operation: PluginOperation, callback: ResultCallback
    ) -> object:
        """Return an operation's result, or None if `callback` will get it later."""
        if isinstance(operation, ChargeOperation):
            return self._limits.charge(exchange, operation, callback)
        if isinstance(operation, CheckPassword):
            assert exchange.routed is not None
            exchange.routed.password_checks += (operation,)
            return self.passwords.check(exchange, operation, callback)
        if isinstance(operation, CallPython):
            if self._files is None:
                from smartgw.proxy.plugins.python.process import PythonFiles

                assert self._settings is not None
                self._files = PythonFiles(self._settings)
            return self._files.call(exchange, operation, callback)
        if isinstance(operation, Decide):
            self._tasks.once(self._decide(exchange, operation, callback), name="plugin decision")
            return None
        assert isinstance(operation, AuthRequest)
        if self._logins is None:
            # Imported lazily to save memory when `forward_auth` is not used.
            from smartgw.proxy.plugins.login_services import LoginServices

            self._logins = LoginServices(self._pools)
        return self._logins.submit(exchange, operation, callback)

    async def _decide(
        self, exchange: Exchange, operation: Decide, callback: ResultCallback
    ) -> None:
        if exchange.stopped:
            return
        try:
            callback(exchange, Decision(await operation.run()))
        except Exception as error:
            self._handler.crashed(exchange, error)

    def _on_request_result(self, exchange: Exchange, result: object) -> None:
        """Resume the plugin that is waiting, unless the request has already failed."""
        if not exchange.stopped:
            self._handler.run(exchange, self._resume_request, result)

    def _resume_request(self, exchange: Exchange, result: object) -> None:
        assert exchange.routed is not None
        exchange.routed.io_result = result
        # Rerun the plugin filter, which resumes where it stopped.
        exchange.next_filter -= 1
        self._handler.resume(exchange, None)

    # ---- responses ----

    def answer(self, exchange: Exchange) -> tuple[int, list[bytes], bytes]:
        """Return the status, header lines and body of a plugin-generated response."""
        routed, vhost = exchange.routed, exchange.vhost
        assert routed is not None
        assert vhost is not None
        answer = routed.answer
        assert answer is not None
        origin = exchange.request.captured.get(headers.ORIGIN)
        lines = [*answer.lines, *cors.gateway_error_headers(vhost.config, origin)]
        if answer.status in _BODILESS:
            # Clients would misread a body as the start of the next response.
            return answer.status, lines, b""
        lines.append(b"Content-Length: %d" % len(answer.body))
        return answer.status, lines, answer.body

    def response(
        self, exchange: Exchange, routed: Routed, head: ResponseHead, payload: bytes, done: bool
    ) -> bool:
        """Run the plugins on a host's response head, modifying it in place.

        Return False if the response is waiting for a plugin or was replaced by an error. A waiting
        response is passed to `ExchangeHandler.release` later.
        """
        if not routed.added and not _handles_responses(routed):
            return True
        response = PluginResponse(head.status, head.lines, head.length, len(routed.plugins))
        response.head = head
        response.parts = [payload]
        response.done = done
        if not self._start_response(exchange, routed, response):
            return False
        self.apply(routed, response)
        return True

    def apply(self, routed: Routed, response: PluginResponse) -> None:
        """Write the plugins' changes into a host's response head."""
        head, lines = response.head, response.lines
        assert head is not None
        if lines is not head.lines:
            names = self._names
            head.lines = lines
            head.marked = [
                index
                for index, line in enumerate(lines)
                if line[0] in _MARKED_INITIALS and names[line[: line.index(b":")]] == MARK
            ]
        head.length = response.length
        routed.encoder = response.encoder

    def gateway_response(
        self,
        exchange: Exchange,
        routed: Routed,
        status: int,
        lines: list[bytes],
        body: bytes,
        close: bool,
    ) -> PluginResponse | None:
        """Run the plugins on a gateway response. Return None if it waits or is replaced."""
        remaining = len(routed.plugins)
        response = PluginResponse(status, lines, len(body), remaining, exchange.reason, body)
        response.close = close
        return response if self._start_response(exchange, routed, response) else None

    def _start_response(self, exchange: Exchange, routed: Routed, response: PluginResponse) -> bool:
        routed.held = None
        if routed.added:
            response.lines = response.lines + routed.added
        outcome = self._run_response_plugins(exchange, routed, response)
        if isinstance(outcome, PluginRefusal):
            self._refuse(exchange, outcome)
        elif outcome is FilterAction.WAIT:
            routed.held = response
            exchange.is_body_timed = False  # the plugin's time is not the host's
            if exchange.upstream is not None:
                exchange.upstream.pause_reading()
        return outcome is None

    def _run_response_plugins(
        self, exchange: Exchange, routed: Routed, response: PluginResponse
    ) -> PluginRefusal | FilterAction | None:
        """Run the response's remaining plugins. Return WAIT if one needs asynchronous I/O."""
        plugins = cast("Sequence[Plugin]", routed.plugins)
        while response.remaining:
            plugin, result = plugins[response.remaining - 1], response.io_result
            lines = response.lines
            if result is None:
                operation = (
                    plugin.response(exchange, routed, response)
                    if plugin.handles_responses
                    else None
                )
                if operation is not None:
                    response.io_result = self._perform(
                        exchange, operation, partial(self._on_response_result, response)
                    )
                    if response.io_result is None:
                        return FilterAction.WAIT
                    continue
            else:
                response.io_result = None
                refusal = plugin.resume_response(exchange, routed, response, result)
                if refusal is not None:
                    return refusal
            if response.lines is not lines:
                excess = _excess(self.head_bounds, response.lines, b"")
                if excess and _grew(lines, response.lines):
                    # Running the error response through the same plugins would make it too large as
                    # well.
                    routed.plugins = ()
                    return _too_large(plugin, "response", excess)
            response.remaining -= 1
        if response.status >= 300:
            keep_uncacheable(routed, response)
        return None

    def _on_response_result(
        self, response: PluginResponse, exchange: Exchange, result: object
    ) -> None:
        """Resume the plugin that is waiting to process a response."""
        routed = exchange.routed
        if not exchange.ended and routed is not None and routed.held is response:
            self._handler.run(exchange, self._resume_response, routed, response, result)

    def _resume_response(
        self, exchange: Exchange, routed: Routed, response: PluginResponse, result: object
    ) -> None:
        response.io_result = result
        outcome = self._run_response_plugins(exchange, routed, response)
        if outcome is not FilterAction.WAIT:
            routed.held = None
            if outcome is None:
                self._handler.release(exchange, response)
            else:
                assert isinstance(outcome, PluginRefusal)
                self._refuse(exchange, outcome)

    def _refuse(self, exchange: Exchange, refusal: PluginRefusal) -> None:
        self._handler.fail(exchange, refusal.reason, _client_detail(refusal))


def _address_refusal(exchange: Exchange, routed: Routed) -> PluginRefusal | None:
    """Skip to a later `ip_filter` that denies the client, who must not get to try a password."""
    for index in range(routed.next_plugin + 1, len(routed.plugins)):
        plugin = routed.plugins[index]
        if isinstance(plugin, IpFilterPlugin) and not plugin.allows(exchange.client):
            routed.next_plugin = index
            return PluginRefusal(Reason.IP_DENIED)
    return None


def _handles_responses(routed: Routed) -> bool:
    """Return whether any of the plugins processes responses."""
    for plugin in cast("Sequence[Plugin]", routed.plugins):  # noqa: SIM110 - `any` is slower
        if plugin.handles_responses:
            return True
    return False


def _excess(bounds: HeadLimits, lines: Sequence[bytes], target: bytes) -> str:
    """Describe the limit that a head exceeds, or return an empty string."""
    if len(lines) > bounds.fields:
        return f"{bounds.fields} headers (limits.headers)"
    if len(target) > bounds.target:
        return f"{bounds.target} bytes in the target (limits.uri_bytes)"
    size = len(target)
    for line in lines:
        if len(line) > bounds.field_line:
            return f"{bounds.field_line} bytes in one header (limits.header_line_bytes)"
        size += len(line) + 2
    return f"{bounds.head} bytes (limits.header_bytes)" if size > bounds.head else ""


def _grew(before: list[bytes], after: list[bytes]) -> bool:
    """Return whether plugins added lines or bytes. A peer's head may already exceed the limits."""
    return len(after) > len(before) or sum(map(len, after)) > sum(map(len, before))


def _too_large(plugin: Plugin, message: str, excess: str) -> PluginRefusal:
    detail = f"The plugin {plugin.name} grew the {message} head beyond {excess}."
    return PluginRefusal(Reason.PLUGIN_HEADERS_TOO_LARGE, detail)


def _client_detail(refusal: PluginRefusal) -> str:
    """Return the error detail for clients. Plugin failure details are only logged."""
    if refusal.reason is not Reason.PLUGIN_FAILED:
        return refusal.detail
    _log(logging.WARNING, refusal.detail, f"the plugin {refusal.detail}")
    return ""
