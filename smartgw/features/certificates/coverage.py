"""What is known about the certificate of a hostname."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from smartgw.features.certificates.advice import advise, describe_failure, retry_command
from smartgw.features.certificates.data.validity import NOTICE_SECONDS, Validity, format_time
from smartgw.features.domains.hints import ASK_SUPPORT, PLATFORM_FAULT

if TYPE_CHECKING:
    from smartgw_certs.trust import Trust

_PROVIDE_ONE: Final = "provide a new certificate for the name, or ask support for one"


@dataclass(frozen=True, slots=True, kw_only=True)
class Coverage(Validity):
    """A hostname's certificate and its next order. Times are Unix seconds.

    Attributes:
        issued_at: When the gateways obtained it from a CA, or 0 if they did not.
        trust: Who accepts its chain, or None if it is an ordered one.
        managed: Whether the gateways order a certificate that would be served in its place.
        order_name: The name of the certificate that they order for it.
        error: Why the last order failed. `advice` removes what only the operator may read.
        failing_since, next_attempt: When the failures began, and when the order is repeated.
    """

    issued_at: float = 0.0
    trust: Trust | None = None
    managed: bool = False
    order_name: str = ""
    error: str = ""
    failing_since: float = 0.0
    next_attempt: float = 0.0

    @property
    def expiring_at(self) -> float:
        """When the certificate should have been replaced. A person needs a week for that."""
        overdue = super().expiring_at
        # Some other program renews a certificate that is too short-lived for a person.
        is_manual = not self.managed and self.not_after - self.not_before > 3 * NOTICE_SECONDS
        return min(overdue, self.not_after - NOTICE_SECONDS) if is_manual else overdue

    def advice(self, now: float, *, for_operator: bool) -> tuple[str, str]:
        """Return what to append to the sentence of `condition`, and the next step."""
        if not for_operator and (self.key_error or not self.managed):
            return "", sentence(PLATFORM_FAULT if self.key_error else _PROVIDE_ONE)
        if self.key_error:
            step = "Restore the gateway's encryption key, or replace the certificate."
            return f" ({self.key_error})", step
        if not self.managed:
            return "", "Upload a certificate for the name with `smartgw certs upload`."
        reason, fix = advise(self.error, for_operator=for_operator)
        detail = f". {describe_failure(reason)}" if reason else ""
        if reason and self.next_attempt > now:
            detail += f"; next attempt at {format_time(self.next_attempt)}"
        if not for_operator:
            return detail, sentence(fix or f"wait for the order, and {ASK_SUPPORT}")
        step = sentence(fix or "to follow the order, run `smartgw certs`")
        if self.order_name and (command := retry_command(self.order_name, self.error)):
            step += f" To retry now, run `{command}`."
        return detail, step


def sentence(text: str) -> str:
    """Capitalize a text and end it with a period."""
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."
