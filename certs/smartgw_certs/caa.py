"""Checks whether a domain's CAA records allow a CA to issue (RFC 8659, 8657).

The check runs before ordering, because failed orders count against the CA's rate limits.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

MAX_ALIASES: Final = 8
_CRITICAL_FLAG: Final = 128
_KNOWN_TAGS: Final = frozenset(
    ("issue", "issuewild", "issuemail", "issuevmc", "iodef", "contactemail", "contactphone")
)


class CaaVerdict(StrEnum):
    """The result of a CAA check. UNCLEAR means that only the CA can tell."""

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
class CaaIssuer:
    """The issuer to check: the CA's CAA identities, the account URL and the challenge type."""

    identities: Collection[str]
    account: str
    challenge_type: str


class CaaLookup:
    """The state of a CAA lookup as it climbs the DNS tree.

    Query the CAA records of `name` and pass them to `feed`, until that returns a verdict.
    """

    def __init__(self, domain: str, issuer: CaaIssuer) -> None:
        self._wildcard = domain.startswith("*.")
        self._current_domain = domain.removeprefix("*.")
        self._issuer = issuer
        self._aliases = 0
        self.name = self._current_domain

    def feed(self, records: Sequence[Caa] | None, alias: str | None = None) -> CaaVerdict | None:
        """Process the CAA records of `name`. Return a verdict, or None to continue.

        Args:
            records: The records, or None if the query failed.
            alias: The CNAME target, if the name is an alias.
        """
        if records is None:
            return CaaVerdict.UNCLEAR
        if records:
            return evaluate_caa(records, self._issuer, wildcard=self._wildcard)
        if alias is not None:
            self._aliases += 1
            self.name = alias
            return CaaVerdict.UNCLEAR if self._aliases > MAX_ALIASES else None
        # Climb from the original name, not from its CNAME target.
        self._current_domain = self._current_domain.partition(".")[2]
        self._aliases = 0
        self.name = self._current_domain
        return None if self.name else CaaVerdict.ALLOWED


def evaluate_caa(records: Sequence[Caa], issuer: CaaIssuer, *, wildcard: bool) -> CaaVerdict:
    """Evaluate the CAA record set of the closest name that has one."""
    if any(record.flags & _CRITICAL_FLAG and not _is_known(record) for record in records):
        return CaaVerdict.FORBIDDEN
    tags = [record.tag.lower() for record in records]
    tag = "issuewild" if wildcard and "issuewild" in tags else "issue"
    values = [
        record.value for record, record_tag in zip(records, tags, strict=True) if record_tag == tag
    ]
    allowed = not values or any(_allows(value, issuer) for value in values)
    return CaaVerdict.ALLOWED if allowed else CaaVerdict.FORBIDDEN


def hinges_on_unknown_tag(records: Sequence[Caa], issuer: CaaIssuer, *, wildcard: bool) -> bool:
    """Return whether a forbidding record set would allow a CA that knows more tags than we do."""
    known = [*filter(_is_known, records)]
    return evaluate_caa(known, issuer, wildcard=wildcard) is CaaVerdict.ALLOWED


def _is_known(record: Caa) -> bool:
    return record.tag.lower() in _KNOWN_TAGS


def _allows(value: str, issuer: CaaIssuer) -> bool:
    parsed = parse_issuer_value(value)
    if parsed is None or parsed.name not in issuer.identities:
        return False
    methods = parsed.parameters.get("validationmethods")
    if methods is not None and issuer.challenge_type not in map(str.strip, methods.split(",")):
        return False
    return parsed.parameters.get("accounturi", issuer.account) == issuer.account


@dataclass(frozen=True, slots=True)
class IssuerValue:
    """An issuer named in a DNS record, with its parameters keyed by lowercase name."""

    name: str
    parameters: Mapping[str, str]


def parse_issuer_value(value: str) -> IssuerValue | None:
    """Parse `ca.example; name=value ...` (RFC 8659 4.2). Return None if it is malformed."""
    issuer_name, *parameters = (part.strip() for part in value.split(";"))
    values: dict[str, str] = {}
    for parameter in filter(None, parameters):
        name, equals, parameter_value = (part.strip() for part in parameter.partition("="))
        if not equals or name.lower() in values:
            return None
        values[name.lower()] = parameter_value
    return IssuerValue(issuer_name.lower().rstrip("."), values)


def is_persistent_proof(text: str, issuer: CaaIssuer, now: float, *, wildcard: bool) -> bool:
    """Return whether a TXT record authorizes this account (draft-ietf-acme-dns-persist)."""
    parsed = parse_issuer_value(text)
    if parsed is None or parsed.name not in issuer.identities:
        return False
    until = parsed.parameters.get("persistuntil", "")
    if until and not (until.isdecimal() and int(until) > now):
        return False
    policy = parsed.parameters.get("policy", "").lower()
    in_scope = policy == "wildcard" or not wildcard
    return in_scope and parsed.parameters.get("accounturi") == issuer.account
