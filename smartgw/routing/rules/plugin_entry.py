"""The plugin base class, with only the attributes that routing needs."""

import re
from dataclasses import dataclass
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


@dataclass(frozen=True, kw_only=True)
class Admits:
    """Whom a guard lets through.

    This is the only description of a guard. It decides the access level that an app reports,
    whether a change to its rules needs `force` or a warning, and whether responses are private.

    Attributes:
        credential: What gets a request through, such as "a password", or empty if nothing does.
        anonymous_callers: A clause that says which requests pass without a credential, such as
            "the networks that ip_filter admits need no credential". Empty if none do.
        anyone: Requests pass from anywhere without a credential, apart from those in `denied`.
        allowed: The users, groups, networks or paths that the settings list, as text. None means
            that any change to the settings may admit more callers.
        denied: The callers that the settings exclude.
        passwords: Each user's name and password hash, or the reference to its secret.
        may_respond: The guard may answer a request itself, so that later guards don't run.
    """

    credential: str = ""
    anonymous_callers: str = ""
    anyone: bool = False
    allowed: frozenset[str] | None = None
    denied: frozenset[str] = frozenset()
    passwords: frozenset[tuple[str, str]] = frozenset()
    may_respond: bool = False

    def is_within(self, other: Admits) -> bool:
        """Return whether `other`, which describes the same plugin, admits all of these callers."""
        if self.allowed is None or other.allowed is None:
            return False
        return self.allowed <= other.allowed and self.denied >= other.denied


NOBODY: Final = Admits()
"""Describes a guard that rejects every request."""


class PluginEntry:
    """One entry in a plugin list, and the base class of every plugin.

    Attributes:
        name: the plugin name, such as `headers`.
        text: the entry as canonical JSON. Entries with equal text are the same guard.
        guard: whether the plugin can reject a request. If so, see `admits`.
        fixed_status: the status with which the plugin answers instead of the app, or 0.
        is_maintenance: whether that answer is a maintenance page.
        signs_in: whether the plugin needs the visitor's session.
        needs_provider: whether visitors sign in through the identity provider.
        prompts: whether the plugin can make a browser prompt for a password.
        rewrites: whether the plugin can change the request path.
        new_path: the template of the path that the plugin gives to every request, or empty.
        upstream: the only upstream whose requests the plugin applies to, or empty.
        is_selective: the result of `admits_only_some`, which is too slow to call for each request.
        needs_credential: whether `admits` names a credential, which is also too slow to call.
        advice: a warning about a setting that is valid but probably unintended, or empty.
    """

    guard: bool = False
    fixed_status: int = 0
    is_maintenance: bool = False
    signs_in: bool = False
    needs_provider: bool = False
    prompts: bool = False
    rewrites: bool = False
    new_path: str = ""
    upstream: str = ""
    is_selective: bool = False
    needs_credential: bool = False
    advice: str = ""

    def __init__(self, name: str, text: str) -> None:
        self.name = name
        self.text = text

    def admits(self) -> Admits | None:
        """Return whom the plugin lets through, or None if it does not restrict who may call.

        Unless a guard overrides this, it is protected from removal, and its app counts as partly
        public. A guard that only enforces a limit returns None.
        """
        if not self.guard:
            return None
        return Admits(anonymous_callers=f"the {self.name} plugin decides who gets in")

    def is_exempt(self, target: bytes) -> bool:
        """Return whether a selective guard lets everyone request this target."""
        return False

    def admits_only_some(self) -> bool:
        """Return whether the plugin lets chosen visitors through, and keeps the public out."""
        admits = self.admits()
        return admits is not None and not admits.anyone and admits != NOBODY
