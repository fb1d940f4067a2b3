"""The plugin interface for inspecting and modifying requests and responses.

Plugins perform no I/O themselves. A plugin that needs I/O returns a `PluginOperation`, which the
runner in `proxy/plugins/runner.py` executes before passing the result to `Plugin.resume_request`.

`explain` runs the same plugins but not their operations, so `Plugin.request` must change nothing
except its arguments.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from smartgw.base.errors import Reason
from smartgw.base.secrets import Reveal, split_secret_reference
from smartgw.routing.rules.form import FieldReader
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.routed import PluginAnswer, PluginResponse, Routed
from smartgw.transport.exchange import Exchange


@dataclass(frozen=True)
class PluginRefusal:
    """A gateway error response. `lines` are extra header lines to include."""

    reason: Reason
    detail: str = ""
    lines: tuple[bytes, ...] = ()


class PluginOperation:
    """Base class for I/O operations that the runner performs on a plugin's behalf."""


type ResultCallback = Callable[[Exchange, object], None]
"""Receives the result of an operation that did not finish at once."""

Outcome = PluginAnswer | PluginRefusal | PluginOperation | None
"""A plugin's decision. None means that the request continues."""


@dataclass(frozen=True)
class Decide(PluginOperation):
    """Leaves the decision to a coroutine function, which may have side effects."""

    run: Callable[[], Awaitable[Outcome]]


@dataclass(frozen=True)
class Decision:
    """The result of `Decide`."""

    outcome: Outcome


class PluginSettings(FieldReader):
    """Reads and validates a plugin's settings.

    Attributes:
        name: the plugin name.
        entry: the whole entry as canonical JSON.
        variables: the path variables of the plugin's route.
        secrets: the number of secret references read so far.
        strict: whether to reject text that resembles unsupported syntax. False for stored rules,
            which an earlier version may have accepted.
    """

    def __init__(
        self,
        name: str,
        value: object,
        pointer: str,
        entry: str,
        variables: frozenset[str],
        reveal: Reveal | None,
        strict: bool = True,
    ) -> None:
        """Without `reveal`, the entry is only validated and secrets are not resolved."""
        super().__init__(value, pointer, [])
        self.name = name
        self.entry = entry
        self.variables = variables
        self.secrets = 0
        self.strict = strict
        self._reveal = reveal

    def resolve_secret(self, text: str) -> str:
        """Resolve the secret reference in a string, if any. Never log or display the result."""
        prefix, name = split_secret_reference(text)
        self.secrets += name is not None
        if name is None or self._reveal is None:
            return text
        try:
            return prefix + self._reveal(name)
        except LookupError as error:
            self.refuse("", str(error))
            return text


class Plugin(PluginEntry):
    """A plugin configured on an app, a route or the platform.

    Attributes:
        handles_responses: whether `response` is called, by default if a subclass overrides it.
        is_platform: whether it is one of the operator's platform-wide plugins.
        depends_on: what the plugin's operation decides, as `explain` reports it.
    """

    is_platform = False
    depends_on = "the result of a plugin"

    def __init__(self, settings: PluginSettings) -> None:
        """Read the settings, recording any errors in `settings`."""
        super().__init__(settings.name, settings.entry)
        self.handles_responses = type(self).response is not Plugin.response

    def request(self, exchange: Exchange, routed: Routed) -> Outcome:
        """Modify, respond to or reject a request."""
        return None

    def resume_request(self, exchange: Exchange, routed: Routed, result: object) -> Outcome:
        """Continue `request` with the result of its operation."""
        assert isinstance(result, Decision)
        return result.outcome

    def response(
        self, exchange: Exchange, routed: Routed, response: PluginResponse
    ) -> PluginOperation | None:
        """Modify a response from a host, a plugin or the gateway."""
        return None

    def resume_response(
        self, exchange: Exchange, routed: Routed, response: PluginResponse, result: object
    ) -> PluginRefusal | None:
        """Continue `response` with the result of its operation, or reject the response."""
        raise NotImplementedError
