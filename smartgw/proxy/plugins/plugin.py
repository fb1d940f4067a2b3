"""The interface of plugins: what they may do with a request and its response.

A plugin decides and does no I/O. If it needs some, it returns an `Ask`. The runner in
`proxy/plugins/runner.py` does it, and passes the result to `Plugin.told`.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from smartgw.base.errors import Reason
from smartgw.base.secrets import Reveal, secret_in
from smartgw.routing.rules.form import RulesForm
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.routed import PluginAnswer, PluginResponse, Routed

if TYPE_CHECKING:
    from smartgw.transport.exchange import Exchange


@dataclass(frozen=True)
class PluginRefusal:
    """An error response of the gateway. `lines` are field lines that it gets besides."""

    reason: Reason
    detail: str = ""
    lines: tuple[bytes, ...] = ()


class Ask:
    """Base class of the I/O that plugins can have done."""


Outcome = PluginAnswer | PluginRefusal | Ask | None
"""What a plugin decides. None: the request continues."""


class PluginForm(RulesForm):
    """Reads the settings of a plugin.

    Attributes:
        name: the name of the plugin.
        entry: the whole entry as canonical JSON.
        variables: the variables that the paths of its route have.
        secrets: how many of its texts were read as secrets.
        strict: whether to reject text that looks like unsupported syntax. False for stored rules,
            which an earlier version may have accepted.
    """

    def __init__(
        self,
        name: str,
        value: object,
        place: str,
        entry: str,
        variables: frozenset[str],
        reveal: Reveal | None,
        strict: bool = True,
    ) -> None:
        """Without `reveal` the entry is only checked, and secrets stay names."""
        super().__init__(value, place, [])
        self.name = name
        self.entry = entry
        self.variables = variables
        self.secrets = 0
        self.strict = strict
        self._reveal = reveal

    def revealed(self, text: str) -> str:
        """Return a text with the value of the secret that it names, if any. Never show it."""
        before, name = secret_in(text)
        self.secrets += name is not None
        if name is None or self._reveal is None:
            return text
        try:
            return before + self._reveal(name)
        except LookupError as error:
            self.refuse("", str(error))
            return text


class Plugin(PluginEntry):
    """An entry in the plugins of an app, a route or the platform.

    Attributes:
        responds: it looks at responses.
        of_platform: it is one of the operator's plugins for all apps.
    """

    responds = False
    of_platform = False

    def __init__(self, settings: PluginForm) -> None:
        """Read the settings. Faults are left in the form."""
        super().__init__(settings.name, settings.entry)

    def request(self, exchange: "Exchange", routed: Routed) -> Outcome:
        """Change, answer or refuse a request."""
        return None

    def told(self, exchange: "Exchange", routed: Routed, result: object) -> Outcome:
        """Continue `request` with the result of its `Ask`."""
        raise NotImplementedError

    def response(
        self, exchange: "Exchange", routed: Routed, response: PluginResponse
    ) -> Ask | None:
        """Change a response: a host's, a plugin's or an error of the gateway."""
        return None

    def responded(
        self, exchange: "Exchange", routed: Routed, response: PluginResponse, result: object
    ) -> PluginRefusal | None:
        """Continue `response` with the result of its `Ask`, or refuse to send the response."""
        raise NotImplementedError
