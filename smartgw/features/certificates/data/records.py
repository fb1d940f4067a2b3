"""The stored certificates, orders and accounts.

A certificate and its renewal order share one record, so a gateway that has lost the lease on the
order cannot store a certificate.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Annotated, Any, Final, Self

from pydantic import Field

from smartgw.base.codec import OPTIONAL, Codec, NewerVersion
from smartgw_certs.schedule import (
    CLOCK_TOLERANCE,
    DAY,
    HOUR,
    MAX_FAILURES_PER_HOUR,
    RETRY_DELAYS,
    Failures,
    IssuedCertificate,
    Period,
    RetryDecision,
    earliest_reissue,
    earliest_retry,
    next_attempt,
    next_override,
    next_preflight,
)
from smartgw_hosts.protocol.strict_json import parse_object

VERSION: Final = 1
CERTIFICATES: Final = "certificates"
ACCOUNT: Final = "account"
PROVIDERS: Final = "providers"
CHALLENGES: Final = "challenges"
MAX_BYTES: Final = 60_000
ORDER_WINDOW_SECONDS: Final = 3 * HOUR
"""How long an order counts toward the limit of a CA account."""
_MAX_RECENT_FAILURES: Final = MAX_FAILURES_PER_HOUR * ORDER_WINDOW_SECONDS // HOUR
_MAX_ISSUE_HISTORY: Final = 5
_NO_EARLIER_ISSUE: Final = 0
"""Precedes a name's first certificate in `issued_at`. It is not a field of its own, because earlier
versions would stop serving a certificate whose record has an unknown field.
"""
_MAX_VALUES: Final = 1_000
_MAX_KEY_CHARS: Final = 5_000
"""The maximum length of an encrypted key in characters, enough for 4,096-bit RSA."""

_Count = Annotated[int, Field(ge=0, lt=1 << 40)]


def certificate_key(name: str) -> str:
    """Return the key of the certificate whose first hostname is `name`."""
    return f"{CERTIFICATES}.{name.encode().hex()}"


def hostname_from_key(key: str) -> str:
    """Return the hostname encoded in a record key, or "" if the key is malformed."""
    try:
        return bytes.fromhex(key.rpartition(".")[2]).decode()
    except ValueError:
        return ""


def root_key(domain: str) -> str:
    """Return the record key of a domain's private CA."""
    return f"roots.{domain.encode().hex()}"


def provider_key(domain: str) -> str:
    """Return the record key of a base domain's DNS provider."""
    return f"{PROVIDERS}.{domain.encode().hex()}"


def challenge_key(txt_name: str) -> str:
    """Return the record key of the lock on a DNS challenge record."""
    return f"{CHALLENGES}.{txt_name.encode().hex()}"


@dataclass(frozen=True, slots=True)
class CertificateRecord:
    """A certificate and the state of its next order. Times are in Unix seconds.

    Attributes:
        names: The certificate's hostnames.
        chain: The PEM chain, or empty before the first order.
        key: The encrypted private key.
        id: The certificate's ID for renewal information (RFC 9773).
        ca: The configured CA that issued it, or empty for an uploaded certificate.
        window: The suggested renewal window, or zeros if there is none.
        holder: The gateway that holds the lease on the order in progress, or empty.
        answers: The HTTP challenge responses by token.
        preflight_requested: Whether other clusters should now run their preflight checks.
        failures, failed_at, retry_after: The failed orders since the last success.
        recent_failures: The times of recent failed orders, including those before a success.
        preflight_failures, preflight_failed_at: The failed preflight checks since the last success.
        max_order_delay, max_check_delay: Limits on the backoff after those two kinds of failure in
            seconds, or 0 for the defaults. They are stored so that all gateways agree.
        reason, since: Why the last attempt failed, and when the failures began.
        uploaded: Whether it was uploaded. It is replaced when 1/6 of its lifetime is left.
        issued_at: The issuance times in the 7 days up to the last one. See `first_issued_at`.
        renewal_requested: Whether a renewal was requested manually.
        skip_preflight: Whether to order even if a preflight check fails. It lasts until the checks
            pass, or until the CA confirms their result.
        tenant: The tenant charged for the last order, or empty for the platform. It is stored so
            that deleting a domain does not reset the tenant's usage.
        uploader: The tenant that uploaded the certificate, or empty. Such a certificate is served
            only for `names`, whatever else it lists.
    """

    names: Annotated[tuple[str, ...], Field(min_length=1)]
    chain: str = ""
    key: Annotated[str, Field(max_length=_MAX_KEY_CHARS)] = ""
    id: str = ""
    not_before: _Count = 0
    not_after: _Count = 0
    ca: str = ""
    window: tuple[_Count, _Count] = (0, 0)
    holder: str = ""
    answers: tuple[tuple[str, str], ...] = ()
    preflight_requested: bool = False
    failures: _Count = 0
    failed_at: _Count = 0
    retry_after: _Count = 0
    recent_failures: tuple[_Count, ...] = ()
    preflight_failures: _Count = 0
    preflight_failed_at: _Count = 0
    reason: str = ""
    since: _Count = 0
    uploaded: bool = False
    issued_at: tuple[_Count, ...] = ()
    renewal_requested: bool = False
    skip_preflight: bool = False
    tenant: Annotated[str, OPTIONAL] = ""
    uploader: Annotated[str, OPTIONAL] = ""
    max_order_delay: Annotated[_Count, OPTIONAL] = 0
    max_check_delay: Annotated[_Count, OPTIONAL] = 0

    @property
    def issued(self) -> IssuedCertificate | None:
        """The data needed to schedule a renewal, or None if a certificate is needed now."""
        if not self.chain or self.renewal_requested:
            return None
        return IssuedCertificate(self.id, Period(self.not_before, self.not_after))

    @property
    def _window(self) -> Period | None:
        return Period(*self.window) if any(self.window) else None

    @property
    def is_new_name(self) -> bool:
        """Whether the next order is subject to the limits for new names.

        A tenant's upload is no exemption, or tenants could exceed their share by uploading first.
        """
        return not self.issued_at and (not self.chain or bool(self.uploader))

    @property
    def first_issued_at(self) -> int | None:
        """When the name got its first certificate, if that counted toward those limits recently."""
        is_marked = len(self.issued_at) > 1 and self.issued_at[0] == _NO_EARLIER_ISSUE
        return self.issued_at[1] if is_marked else None

    @property
    def _issue_times(self) -> list[int]:
        return [at for at in self.issued_at if at != _NO_EARLIER_ISSUE]

    def issue_history(self, ca: str, now: int, *, is_limited: bool) -> tuple[int, ...]:
        """Return `issued_at` for the next certificate. `is_limited` says whether we count it."""
        is_first = self.ca != ca if self.ca else not self.issued_at
        if is_first and is_limited:
            return _NO_EARLIER_ISSUE, now
        recent = (at for at in self._issue_times if now - 7 * DAY < at <= now + CLOCK_TOLERANCE)
        history = (*recent, now)[-_MAX_ISSUE_HISTORY:]
        return (_NO_EARLIER_ISSUE, *history) if history[0] == self.first_issued_at else history

    def overrides_checks(self, now: float, account_orders: int) -> bool:
        """Return whether to ask the CA although a preflight check fails."""
        last_order = max(self.recent_failures, default=0)
        # A renewal is exempt from the account's limit, so it need not leave room for other names.
        competing_orders = 0 if self.issued_at and now < self.not_after else account_orders
        is_overdue = now >= next_override(self.since, last_order, competing_orders)
        return self.skip_preflight or (self.preflight_failures > 0 and is_overdue)

    def is_stalled(self, now: float) -> bool:
        """Return whether orders fail, and less than 1/6 of the certificate's lifetime is left."""
        is_failing = self.failures > 0 or self.preflight_failures > 0
        return is_failing and 6 * (self.not_after - now) < self.not_after - self.not_before

    def is_premature(self, now: float) -> bool:
        """Return whether the ordered certificate is not valid yet, and will not be soon."""
        return not self.uploaded and self.not_before > now + CLOCK_TOLERANCE

    def next_at(self, now: int) -> int:
        """Return the time of the next attempt, which is never earlier than `now`."""
        if self.is_premature(now):
            # The issuance times come from the same wrong clock. Only failures delay the order.
            return replace(self, chain="", not_before=0, issued_at=()).next_at(now)
        failures = Failures(self.failures, self.failed_at, self.retry_after, self.max_order_delay)
        last = self.not_after - (self.not_after - self.not_before) // 6
        return max(
            last if self.uploaded and not self.renewal_requested else 0,
            next_attempt(self.issued, self._window, failures, now),
            earliest_retry(self.recent_failures),
            0
            if self.renewal_requested
            else earliest_reissue(self._issue_times, Period(self.not_before, self.not_after)),
            next_preflight(self.preflight_failures, self.preflight_failed_at, self.max_check_delay),
        )

    def preflight_failed(self, reason: str, now: int, *, max_delay: int = 0) -> Self:
        """Return the updated record after a failed preflight check."""
        return replace(
            self._without_lease(reason, now),
            preflight_failures=self.preflight_failures + 1,
            preflight_failed_at=now,
            max_check_delay=max_delay,
        )

    def failed(self, reason: str, decision: RetryDecision, now: int, *, max_delay: int = 0) -> Self:
        """Return the updated record after a failed order."""
        ended = self._without_lease(reason, now)
        if not decision.failed:
            return ended
        return replace(
            ended,
            renewal_requested=False,
            failures=self.failures + 1,
            failed_at=now,
            retry_after=decision.wait,
            recent_failures=self._failures_with(now),
            max_order_delay=max_delay,
            preflight_failures=0,
        )

    def override_failed(self, reason: str, now: int, *, max_delay: int = 0) -> Self:
        """Return the updated record after the CA has confirmed a failed check.

        The checks keep their own schedule, so that a repair is noticed as quickly as before.
        """
        return replace(
            self.preflight_failed(reason, now, max_delay=max_delay),
            skip_preflight=False,
            failures=self.failures + 1,
            recent_failures=self._failures_with(now),
        )

    def _failures_with(self, now: int) -> tuple[int, ...]:
        counted = (at for at in self.recent_failures if at > now - ORDER_WINDOW_SECONDS)
        return (*counted, now)[-_MAX_RECENT_FAILURES:]

    def rechecked(self, now: int, *, by_operator: bool = False) -> Self:
        """Return the record without its backoff, after the owner has corrected the domain.

        Preflight checks cost nothing at the CA, so their backoff always restarts. A failed order
        is repeated early only if the CA has not asked us to wait. Anyone but the operator must
        also wait a minute, and gets no early order after several recent failures.
        """
        counted = sum(at > now - ORDER_WINDOW_SECONDS for at in self.recent_failures)
        is_modest = counted < MAX_FAILURES_PER_HOUR and now >= self.failed_at + RETRY_DELAYS[0]
        may_order = (
            (by_operator or is_modest)
            and now >= self.failed_at + self.retry_after
            and not self.reason.startswith("rateLimited")
        )
        return replace(
            self,
            preflight_failures=min(self.preflight_failures, 1),
            preflight_failed_at=0 if by_operator else self.preflight_failed_at,
            failed_at=0 if may_order else self.failed_at,
        )

    def _without_lease(self, reason: str, now: int) -> Self:
        since = self.since if self.reason else now
        return replace(
            self, holder="", answers=(), preflight_requested=False, reason=reason, since=since
        )

    def encode(self) -> bytes:
        """Serialize the record for storage."""
        return encode(_CODEC.dump(self))

    @classmethod
    def decode(cls, key: str, value: bytes) -> CertificateRecord:
        """Parse the record stored under `key`. Raises ValueError if it is invalid."""
        record = _CODEC.load(decode(value))
        if key != certificate_key(record.names[0]):
            raise ValueError("names: the first name does not match the record key")
        return record


_CODEC: Final = Codec(CertificateRecord)


@lru_cache(maxsize=16)
def decode_recent(key: str, value: bytes) -> CertificateRecord:
    """Like `CertificateRecord.decode`, for a status, which reads a record several times."""
    return CertificateRecord.decode(key, value)


def encode(values: Mapping[str, Any]) -> bytes:
    """Serialize a record's fields as versioned JSON."""
    return json.dumps({"v": VERSION, **values}, separators=(",", ":")).encode()


def decode(value: bytes) -> dict[str, Any]:
    """Parse a stored record into its fields. Raises ValueError if it is invalid."""
    if len(value) > MAX_BYTES:
        raise ValueError(f"the record is larger than {MAX_BYTES} bytes")
    values = parse_object(value, _MAX_VALUES)
    version = values.pop("v", None)
    if type(version) is int and version > VERSION:
        raise NewerVersion("the record was written by a later version of the gateway")
    if version != VERSION:
        raise ValueError(f"v: the format version must be {VERSION}")
    return values
