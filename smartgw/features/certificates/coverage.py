"""What is known about the certificate of a hostname."""

from dataclasses import dataclass

from smartgw.features.certificates.advice import advise, retry_command
from smartgw.features.certificates.data.validity import Validity, format_time


@dataclass(frozen=True, slots=True, kw_only=True)
class Coverage(Validity):
    """A hostname's certificate and its next order. Times are Unix seconds.

    Attributes:
        issued_at: When the gateways obtained it from a CA, or 0 if they did not.
        managed: Whether the gateways order certificates for the hostname.
        order_name: The name of the certificate that they order for it.
        error: Why the last order failed. `advice` removes what only the operator may read.
        failing_since, next_attempt: When the failures began, and when the order is repeated.
    """

    issued_at: float = 0.0
    managed: bool = False
    order_name: str = ""
    error: str = ""
    failing_since: float = 0.0
    next_attempt: float = 0.0

    def advice(self, now: float, *, for_operator: bool) -> tuple[str, str]:
        """Return what to append to the sentence of `condition`, and the next step."""
        if self.key_error:
            detail = f" ({self.key_error})" if for_operator else ""
            return detail, "Restore the gateway's encryption key, or replace the certificate."
        if not self.managed:
            return "", "Upload a certificate for the name with `smartgw certs upload`."
        reason, fix = advise(self.error, for_operator=for_operator)
        detail = f" (last order: {reason})" if reason else ""
        if reason and self.next_attempt > now:
            detail += f"; next attempt at {format_time(self.next_attempt)}"
        step = sentence(fix or "to follow the order, run `smartgw certs`")
        if self.order_name and (command := retry_command(self.order_name, self.error)):
            step += f" To retry now, run `{command}`."
        return detail, step


def sentence(text: str) -> str:
    """Capitalize a text and end it with a period."""
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."
