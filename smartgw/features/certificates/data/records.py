"""The stored certificates, orders and accounts (contract 9.3, 9.4).

A certificate and the order for its successor share one record. So a gateway that has lost the order
cannot store a certificate.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Annotated, Any, Final, Self

from pydantic import Field

from smartgw.base.codec import OPTIONAL, Codec
from smartgw_certs.schedule import (
    MOST_FAILURES,
    Consequence,
    Failures,
    Issued,
    Period,
    after_issues,
    next_attempt,
    next_look,
    within_limits,
)
from smartgw_hosts.protocol.strict_json import parse_object

VERSION: Final = 1
CERTIFICATES: Final = "certificates"
ACCOUNT: Final = "account"
MAX_BYTES: Final = 60_000
_MAX_VALUES: Final = 1_000
_MAX_KEY: Final = 5_000
"""Characters of a sealed key, enough for RSA with 4,096 bits."""

_Count = Annotated[int, Field(ge=0, lt=1 << 40)]


def certificate_key(name: str) -> str:
    """Return the key of the certificate whose first hostname is `name`."""
    return f"{CERTIFICATES}.{name.encode().hex()}"


def name_of(key: str) -> str:
    """Return the first hostname of the certificate that a key is of, empty for a key of none."""
    try:
        return bytes.fromhex(key.rpartition(".")[2]).decode()
    except ValueError:
        return ""


def root_key(domain: str) -> str:
    """Return the key of the private authority for a domain."""
    return f"roots.{domain.encode().hex()}"


class NewerVersion(ValueError):
    """A record that is left as it is: a later version of the gateway wrote it."""


@dataclass(frozen=True, slots=True)
class CertificateRecord:
    """A certificate, and the state of the order for the next one. Times are Unix seconds.

    Attributes:
        names: its hostnames.
        chain: the chain in PEM, empty before the first order.
        key: the encrypted private key.
        id: the certificate's id for renewal information (RFC 9773).
        authority: who signed it, as in `certs.authorities`; empty for an operator's certificate.
        window: the suggested time of renewal, zeros if there is none.
        holder: the gateway with an order in progress, or empty.
        answers: the responses for HTTP challenges by token.
        looking: all gateways serve the answers, and other clusters check them now.
        failures, failed_at, retry_after: failed orders since the last success.
        lately: times of the last failed orders, including those before a success.
        looks, looked_at: failed own checks since the last success.
        reason, since: why there is no newer certificate, and since when.
        by_operator: an operator uploaded it. It is replaced when 1/6 of its lifetime is left.
        issues: times of the certificates for it in the last 7 days.
        wanted: someone requested a new one.
        unseen: order it although the gateway's own check fails.
        tenant: whose share the last order used, empty for the platform's. It is stored so that
            deleting a domain does not give its orders back.
    """

    names: Annotated[tuple[str, ...], Field(min_length=1)]
    chain: str = ""
    key: Annotated[str, Field(max_length=_MAX_KEY)] = ""
    id: str = ""
    not_before: _Count = 0
    not_after: _Count = 0
    authority: str = ""
    window: tuple[_Count, _Count] = (0, 0)
    holder: str = ""
    answers: tuple[tuple[str, str], ...] = ()
    looking: bool = False
    failures: _Count = 0
    failed_at: _Count = 0
    retry_after: _Count = 0
    lately: tuple[_Count, ...] = ()
    looks: _Count = 0
    looked_at: _Count = 0
    reason: str = ""
    since: _Count = 0
    by_operator: bool = False
    issues: tuple[_Count, ...] = ()
    wanted: bool = False
    unseen: bool = False
    tenant: Annotated[str, OPTIONAL] = ""

    @property
    def issued(self) -> Issued | None:
        """The facts about the certificate for the schedule, None without one."""
        if not self.chain or self.wanted:
            return None
        return Issued(self.id, Period(self.not_before, self.not_after))

    @property
    def _window(self) -> Period | None:
        return Period(*self.window) if any(self.window) else None

    def renews(self, now: float) -> bool:
        """Return whether an order now is a renewal in the suggested window, which has no rate
        limit.
        """
        return self.issued is not None and self.window[0] <= now <= self.window[1]

    def next_at(self, now: int) -> int:
        """Return the time of the next attempt, at least `now`."""
        failures = Failures(self.failures, self.failed_at, self.retry_after)
        last = self.not_after - (self.not_after - self.not_before) // 6
        return max(
            last if self.by_operator and not self.wanted else 0,
            next_attempt(self.issued, self._window, failures, now),
            within_limits(self.lately),
            0
            if self.wanted
            else after_issues(self.issues, Period(self.not_before, self.not_after)),
            next_look(self.looks, self.looked_at),
        )

    def unordered(self, reason: str, now: int) -> Self:
        """Return the record after a failed own check."""
        return replace(self._ended(reason, now), looks=self.looks + 1, looked_at=now)

    def failed(self, reason: str, follows: Consequence, now: int) -> Self:
        """Return the record after a failed order."""
        ended = self._ended(reason, now)
        if not follows.failed:
            return ended
        return replace(
            ended,
            wanted=False,
            failures=self.failures + 1,
            failed_at=now,
            retry_after=follows.wait,
            lately=(*self.lately, now)[-MOST_FAILURES:],
            looks=0,
        )

    def _ended(self, reason: str, now: int) -> Self:
        since = self.since if self.reason else now
        return replace(self, holder="", answers=(), looking=False, reason=reason, since=since)

    def encode(self) -> bytes:
        """Return the stored form."""
        return encode(_CODEC.dump(self))

    @classmethod
    def decode(cls, key: str, value: bytes) -> "CertificateRecord":
        """Parse the result of `encode` that is stored under `key`. Raises ValueError."""
        record = _CODEC.load(_DEFAULTS | decode(value))
        if key != certificate_key(record.names[0]):
            raise ValueError("names: must be those of the certificate that the key names")
        return record


_CODEC: Final = Codec(CertificateRecord)
_DEFAULTS: Final = {
    field.name: field.default
    for field in fields(CertificateRecord)
    if field.name not in ("names", "answers")
}
"""The fields that a record of an earlier version may lack."""


def encode(members: Mapping[str, Any]) -> bytes:
    """Return the stored form of a record's members."""
    return json.dumps({"v": VERSION, **members}, separators=(",", ":")).encode()


def decode(value: bytes) -> dict[str, Any]:
    """Return the members of a record; raises ValueError."""
    if len(value) > MAX_BYTES:
        raise ValueError(f"larger than {MAX_BYTES} bytes")
    members = parse_object(value, _MAX_VALUES)
    version = members.pop("v", None)
    if type(version) is int and version > VERSION:
        raise NewerVersion("a later version of the gateway wrote it")
    if version != VERSION:
        raise ValueError("v: must be the version of the form")
    return members
