"""The response header that reports failures to the forwarding gateway.

`x-smartgw-answer` says whether the error came from the gateway instead of the app, how much of the
request was sent, and the hash of the gateway's directory if it differs. Hosts and clients never
see it.
"""

import re
from dataclasses import dataclass

from smartgw.base.errors import Reason

_VALUE = re.compile(
    rb"(?:(?:failed=([a-z_]{1,40}); sent=(none|partial|full)(; restarting)?|(declined|rejected))"
    rb"(?:; |\Z))?(?:directory=([0-9a-f]{16}|none))?"
)
_FAILURE = (502, 503, 504)
"""Gateway error statuses that mean this cluster could not serve the request."""
# Fallbacks for reasons that a newer gateway version introduced.
_UNKNOWN = {503: Reason.NO_UPSTREAM, 504: Reason.UPSTREAM_TIMEOUT}


@dataclass(frozen=True, slots=True)
class ForwardStatus:
    """The parsed `x-smartgw-answer` header.

    Attributes:
        failed: why the gateway could not serve the request, None for a response from the app.
        sent: how much of the request was sent to a host, as in `x-smartgw-request-sent`.
        other_directory: the gateway's directory has a different hash than the sender's.
        declined: a model server declined the call at no cost, so it may go elsewhere.
        restarting: the gateway expects a host back soon, so the request may return to wait for it.
        rejected: the response is the gateway's own 4xx to a request that no host has received.
    """

    failed: Reason | None
    sent: bytes
    other_directory: bool
    declined: bool = False
    restarting: bool = False
    rejected: bool = False


NO_FORWARD_STATUS = ForwardStatus(failed=None, sent=b"", other_directory=False)
_CLOSES_CONNECTION = b"failed=%b;" % Reason.FORWARD_REFUSED.value.encode()


def is_failure(reason: str | None, status: int) -> bool:
    """Return whether the sender handles an error itself, instead of passing the response on."""
    # A catalog responds with 429 when all hosts are at capacity.
    return reason is not None and (status in _FAILURE or reason == Reason.SATURATED)


def line(
    reason: Reason | None,
    status: int,
    sent: bytes,
    other_directory: str | None,
    *,
    declined: bool = False,
    restarting: bool = False,
) -> bytes | None:
    """Return the header line for a response to a forwarded request, or None if not needed.

    Args:
        reason: the reason for a gateway error response, or None.
        other_directory: our directory's hash, or `none`, if it differs from the sender's.
        declined, restarting: see `ForwardStatus`.
    """
    parts = []
    if reason is not None and is_failure(reason.value, status):
        parts.append(b"failed=%b; sent=%b" % (reason.value.encode(), sent))
        if restarting:
            parts.append(b"restarting")
    elif declined and reason is None:
        parts.append(b"declined")
    elif reason is not None and 400 <= status < 500 and sent == b"none":
        parts.append(b"rejected")
    if other_directory is not None:
        parts.append(b"directory=" + other_directory.encode())
    return b"x-smartgw-answer: " + b"; ".join(parts) if parts else None


def closes_peer_connection(value: bytes) -> bool:
    """Return whether the gateway accepts no more requests on this connection."""
    return value.startswith(_CLOSES_CONNECTION)


def parse(value: bytes | None, status: int) -> ForwardStatus:
    """Parse the header value, which is None if the response lacks the header."""
    match = None if value is None else _VALUE.fullmatch(value)
    if match is None:
        return NO_FORWARD_STATUS
    name, sent, restarting, verdict, directory_hash = match.groups()
    failed = None
    if name is not None:
        try:
            failed = Reason(name.decode())
        except ValueError:
            failed = _UNKNOWN.get(status, Reason.UPSTREAM_REFUSED)
    return ForwardStatus(
        failed,
        sent or b"",
        other_directory=directory_hash is not None,
        declined=verdict == b"declined",
        rejected=verdict == b"rejected",
        restarting=restarting is not None,
    )
