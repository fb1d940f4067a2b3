"""Problem types for the storage of usage."""

from typing import Final

from smartgw.telemetry.problem import ProblemType, Severity

_MAKE_ROOM: Final = (
    "Raise max_file_store on every NATS server, and restart them one at a time. If you have set "
    "max_bytes on the usage bucket, raise that."
)

USAGE_STORAGE_LOW = ProblemType(
    id="usage_storage_low",
    severity=Severity.WARNING,
    message="Usage takes {used} in NATS, which is more than 80% of its storage limit.",
    effect="At the limit, usage reports stop being updated.",
    next=_MAKE_ROOM,
)
USAGE_STORAGE_FULL = ProblemType(
    id="usage_storage_full",
    severity=Severity.CRITICAL,
    message="Usage takes {used} in NATS, and has reached its storage limit.",
    effect=(
        "Usage reports are incomplete. Each gateway keeps up to 31 days of new usage until there "
        "is room."
    ),
    next=_MAKE_ROOM,
)
