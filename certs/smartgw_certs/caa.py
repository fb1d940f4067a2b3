"""Checks whether a domain's CAA records allow an authority to sign (RFC 8659, 8657; contract 9.2).

The check comes before the order, because an authority counts refused orders.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

MAX_ALIASES: Final = 8
_CRITICAL: Final = 128
_KNOWN: Final = frozenset(("issue", "issuewild", "iodef", "contactemail", "contactphone"))


class CaaVerdict(StrEnum):
    """The result. If it is unclear, the authority would refuse too."""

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
    """The signer to check: the authority's names, the account's URL and the kind of proof."""

    authorities: Collection[str]
    account: str
    way: str


class CaaLook:
    """One check.

    Ask the DNS for the CAA records of `name` and pass them to `take`, until it returns a verdict.
    """

    def __init__(self, domain: str, asking: CaaQuestion) -> None:
        self._wildcard = domain.startswith("*.")
        self._above = domain.removeprefix("*.")
        self._asking = asking
        self._aliases = 0
        self.name = self._above

    def take(self, records: Sequence[Caa] | None, alias: str | None = None) -> CaaVerdict | None:
        """Process the records at `name`. None: the query failed. `alias`: the name is a CNAME."""
        if records is None:
            return CaaVerdict.UNCLEAR
        if records:
            return judge(records, self._asking, wildcard=self._wildcard)
        if alias is not None:
            self._aliases += 1
            self.name = alias
            return CaaVerdict.UNCLEAR if self._aliases > MAX_ALIASES else None
        # From the name that was asked for, not from the one that its alias leads to.
        self._above = self._above.partition(".")[2]
        self._aliases = 0
        self.name = self._above
        return None if self.name else CaaVerdict.ALLOWED


def judge(records: Sequence[Caa], asking: CaaQuestion, *, wildcard: bool) -> CaaVerdict:
    """Return the verdict for the records at the closest name that has any."""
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
    """An authority in a record, with its parameters in lower case."""

    name: str
    parameters: Mapping[str, str]


def read_authority(value: str) -> NamedAuthority | None:
    """Parse `authority.example; name=value ...` (RFC 8659 4.2), or return None if it is
    malformed.
    """
    authority, *parameters = (part.strip() for part in value.split(";"))
    found: dict[str, str] = {}
    for parameter in filter(None, parameters):
        name, equals, given = (part.strip() for part in parameter.partition("="))
        if not equals or name.lower() in found:
            return None
        found[name.lower()] = given
    return NamedAuthority(authority.lower().rstrip("."), found)


def persists(text: str, asking: CaaQuestion, now: float, *, wildcard: bool) -> bool:
    """Return whether a TXT record is a persistent proof of a domain
    (draft-ietf-acme-dns-persist).
    """
    named = read_authority(text)
    if named is None or named.name not in asking.authorities:
        return False
    until = named.parameters.get("persistuntil", "")
    if until and not (until.isdecimal() and int(until) > now):
        return False
    policy = named.parameters.get("policy", "").lower()
    may = policy == "wildcard" or not wildcard
    return may and named.parameters.get("accounturi") == asking.account
