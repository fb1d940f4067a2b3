"""The plugin `headers`: changes header fields of requests and responses."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from smartgw.field_names import LINE_NAMES, ours_in_requests, ours_in_responses, without_names
from smartgw.plugins.plugin import Ask, Outcome, Plugin, PluginForm
from smartgw.rules.form import RulesForm, shown
from smartgw.rules.routed import PluginResponse, Routed
from smartgw_hosts.http.syntax import LINE_BYTES, is_token, name_as_read

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange

_MAX_FIELDS = 100
_MAX_VALUE = 8_192


class FieldChanges:
    """What happens to the field lines of a message, in this order: remove, set, default, add.

    Names compare as apps read them, so nobody gets around a removal by `X_User`.
    """

    def __init__(
        self, dropped: frozenset[bytes], defaults: list[tuple[bytes, bytes]], added: list[bytes]
    ) -> None:
        """`dropped` has names as apps read them, and so has `defaults` before each line."""
        self.dropped = dropped
        self._defaults = defaults
        self._added = added

    def __bool__(self) -> bool:
        return bool(self.dropped or self._defaults or self._added)

    def apply(self, lines: list[bytes]) -> list[bytes]:
        """Return the changed field lines."""
        names, dropped = LINE_NAMES, self.dropped
        if dropped:
            lines = [line for line in lines if names[line] not in dropped]
        if self._defaults:
            present = {names[line] for line in lines}
            lines = lines + [line for name, line in self._defaults if name not in present]
        return lines + self._added


class _Reader:
    """Reads these changes from rules. `ours` tells which fields belong to the gateway."""

    def __init__(
        self, form: RulesForm, ours: Callable[[bytes], bool], revealed: Callable[[str], str] = str
    ) -> None:
        self._ours, self._revealed = ours, revealed
        removed = form.texts("remove", _MAX_FIELDS)
        names = [self._name(form, pointer, name) for pointer, name in removed]
        setting, adding = self._lines(form, "set"), self._lines(form, "add")
        self.changes = FieldChanges(
            frozenset([*names, *(name for name, _ in setting)]),
            self._lines(form, "default"),
            [line for _, line in (*setting, *adding)],
        )
        form.end()

    def _name(self, form: RulesForm, pointer: str, name: str) -> bytes:
        field = name.encode(errors="replace")
        if not is_token(field):
            form.fault(pointer, f"{shown(name)} is not the name of a header field")
        elif self._ours(field):
            form.fault(pointer, f"{shown(name)} belongs to the gateway: leave it out")
        return name_as_read(field)

    def _lines(self, form: RulesForm, member: str) -> list[tuple[bytes, bytes]]:
        """Return the name and the line of each field of a member."""
        fields, found = form.form(member), []
        for name in fields:
            value = self._revealed(fields.text(name, _MAX_VALUE)).strip(" \t").encode()
            if value.translate(None, LINE_BYTES):
                fields.refuse(name, "has a control character in its value; leave it out")
            read = self._name(form, fields.pointer_of(name), name)
            found.append((read, b"%b: %b" % (name.encode(errors="replace"), value)))
        return found


class HeadersPlugin(Plugin):
    """Changes the header fields that the app gets, and those that the client gets."""

    def __init__(self, settings: PluginForm) -> None:
        super().__init__(settings)
        self._request = _Reader(
            settings.form("request"), ours_in_requests, settings.revealed
        ).changes
        self._response = _Reader(settings.form("response"), ours_in_responses).changes
        self.responds = bool(self._response)

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        if self._request:
            change_request(exchange, routed, self._request)
        return None

    def response(
        self, exchange: "Exchange", routed: Routed, response: PluginResponse
    ) -> Ask | None:
        change_response(routed, response, self._response)
        return None


def change_response(routed: Routed, response: PluginResponse, changes: FieldChanges) -> None:
    """Apply changes to the headers of a response, and their removals to its trailers."""
    response.lines = changes.apply(response.lines)
    if changes.dropped:
        routed.guarded_in_response = (*routed.guarded_in_response, changes.dropped)


def change_request(exchange: "Exchange", routed: Routed, changes: FieldChanges) -> None:
    """Apply changes to the headers of a request, and their removals to its trailers.

    The log keeps the headers that the client sent.
    """
    if changes.dropped:
        routed.guarded = (*routed.guarded, changes.dropped)
        if exchange.trailers:  # the body ended while the request waited
            exchange.trailers = without_names(exchange.trailers, (changes.dropped,))
    old = exchange.request
    if routed.received is None:
        routed.received = old
    exchange.request = old.again(old.method, old.target, old.authority, changes.apply(old.lines))
