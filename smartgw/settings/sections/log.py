"""The `[log]` section of the settings."""

from typing import Literal

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    Access,
    AuditSink,
    NeedsRestart,
    Section,
)


class LogConfig(Section):
    """The access log, audit log and gateway log."""

    access: NeedsRestart[Access] = Field(
        default="stdout",
        description='Destination of the access log, with one JSON line for each request: "stdout" '
        '(or "-"), "off", or an absolute path. If the disk is slow, lines are dropped and counted.',
    )
    audit: NeedsRestart[AuditSink] = Field(
        default="stderr",
        description="Destination of the audit log, with one JSON line for each change through the "
        'API: "stderr", "stdout", "off", or an absolute path. With "stderr" or "stdout", the lines '
        "are also kept for 400 days in the folder `audit` in `state.dir`. Each change waits up to "
        "two seconds for its line to be written. Lines that cannot be written are counted.",
    )
    level: Literal["debug", "info", "warning", "error"] = Field(
        default="info",
        description=(
            'Level of the gateway\'s log on stderr. "debug" is for troubleshooting only, because '
            "it adds overhead to every NATS message."
        ),
    )
