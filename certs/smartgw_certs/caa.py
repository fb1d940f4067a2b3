"""Checks whether a domain's CAA records allow a CA to issue (RFC 8659, 8657; contract 9.2).

The check runs before ordering, because failed orders count against the CA's rate limits.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

MAX_ALIASES: Final = 8
_CRITICAL: Final = 128
_KNOWN: Final = frozenset(("issue", "issuewild", "iodef", "contactemail", "contactphone"))


class CaaVerdict(StrEnum):
    """The result of a CAA check. UNCLEAR means that the lookup failed, so the CA would refuse."""

    ALLOWED = "allowed"
    FORBIDDEN = "forbidden"
    UNCLEAR = "unclear"


@dataclass(frozen=True, slots=True)
class Caa:
    """One CAA record."""

    flags: int
    tag: str
    value: str


@dataclass(frozen=True, slots=True)
class CaaQuestion:
    """The issuer to check: the CA's CAA identities, the account URL and the challenge type."""

    authorities: Collection[str]
    account: str
    way: str


class CaaLook:
    """The state of a CAA lookup as it climbs the DNS tree.

    Query the CAA records of `name` and pass them to `feed`, until that returns a verdict.
    """

    def __init__(self, domain: str, asking: CaaQuestion) -> None:
        self._wildcard = domain.startswith("*.")
        self._above = domain.removeprefix("*.")
        self._asking = asking
        self._aliases = 0
        self.name = self._above

    def take(self, records: Sequence[Caa] | None, alias: str | None = None) -> CaaVerdict | None:
        """Process the CAA records of `name`. Return a verdict, or None to continue.

        Args:
            records: The records, or None if the query failed.
            alias: The CNAME target, if the name is an alias.
        """
        if records is None:
            return CaaVerdict.UNCLEAR
        if records:
            return judge(records, self._asking, wildcard=self._wildcard)
        if alias is not None:
            self._aliases += 1
            self.name = alias
            return CaaVerdict.UNCLEAR if self._aliases > MAX_ALIASES else None
        # Climb from the original name, not from its CNAME target.
        self._above = self._above.partition(".")[2]
        self._aliases = 0
        self.name = self._above
        return None if self.name else CaaVerdict.ALLOWED


def judge(records: Sequence[Caa], asking: CaaQuestion, *, wildcard: bool) -> CaaVerdict:
    """Evaluate the CAA record set of the closest name that has one."""
    tags = [record.tag.lower() for record in records]
    for record, tag in zip(records, tags, strict=True):
        if record.flags & _CRITICAL and tag not in _KNOWN:
            return CaaVerdict.FORBIDDEN
    tag = "issuewild" if wildcard and "issuewild" in tags else "issue"
    values = [record.value for record, known in zip(records, tags, strict=True) if known == tag]
    allowed = not values or any(_allows(value, asking) for value in values)
    return CaaVerdict.ALLOWED if allowed else CaaVerdict.FORBIDDEN


def _allows(value: str, asking: CaaQuestion) -> bool:
    named = read_authority(value)
    if named is None or named.name not in asking.authorities:
        return False
    methods = named.parameters.get("validationmethods")
    if methods is not None and asking.way not in map(str.strip, methods.split(",")):
        return False
    return named.parameters.get("accounturi", asking.account) == asking.account


@dataclass(frozen=True, slots=True)
class NamedAuthority:
    """An issuer named in a DNS record, with its parameters keyed by lowercase name."""

    name: str
    parameters: Mapping[str, str]


def read_authority(value: str) -> NamedAuthority | None:
    """Parse `ca.example; name=value ...` (RFC 8659 4.2). Return None if it is malformed."""
    authority, *parameters = (part.strip() for part in value.split(";"))
    found: dict[str, str] = {}
    for parameter in filter(None, parameters):
        name, equals, given = (part.strip() for part in parameter.partition("="))
        if not equals or name.lower() in found:
            return None
        found[name.lower()] = given
    return NamedAuthority(authority.lower().rstrip("."), found)


def persists(text: str, asking: CaaQuestion, now: float, *, wildcard: bool) -> bool:
    """Return whether a TXT record authorizes this account (draft-ietf-acme-dns-persist)."""
    named = read_authority(text)
    if named is None or named.name not in asking.authorities:
        return False
    until = named.parameters.get("persistuntil", "")
    if until and not (until.isdecimal() and int(until) > now):
        return False
    policy = named.parameters.get("policy", "").lower()
    may = policy == "wildcard" or not wildcard
    return may and named.parameters.get("accounturi") == asking.account
