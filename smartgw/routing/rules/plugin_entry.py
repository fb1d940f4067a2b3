"""The plugin base class, with only the attributes that routing needs."""

import re
from typing import Final

POLICY: Final = "policy"
"""The name of the entry that stands for the plugins of a policy."""
POLICY_NAME: Final = "[A-Za-z0-9][A-Za-z0-9_-]{0,62}"
SIGN_IN_PATHS: Final = b"/.smartgw/"
"""The prefix of the paths that the gateway serves for an app whose visitors sign in."""


def check_policy_name(name: object) -> str:
    """Validate and return a policy name. Raises ValueError."""
    if not isinstance(name, str) or not re.fullmatch(POLICY_NAME, name):
        raise ValueError("a policy name must be 1 to 63 letters, digits, - and _")
    return name


class PluginEntry:
    """One entry in a plugin list, and the base class of every plugin.

    Attributes:
        name: the plugin name, such as `headers`.
        text: the entry as canonical JSON. Entries with equal text are the same guard.
        guard: whether the plugin can reject a request.
        signs_in: whether the plugin needs the visitor's session.
        prompts: whether the plugin can make a browser prompt for a password.
        rewrites: whether the plugin can change the request path.
        upstream: the only upstream whose requests the plugin applies to, or empty.
        advice: a warning about a setting that is valid but probably unintended, or empty.
    """

    guard: bool = False
    signs_in: bool = False
    prompts: bool = False
    rewrites: bool = False
    upstream: str = ""
    advice: str = ""

    def __init__(self, name: str, text: str) -> None:
        self.name = name
        self.text = text
