"""Problem types for the size of the configuration."""

from smartgw.telemetry.problem import ProblemType, Severity

CONFIG_LARGE = ProblemType(
    id="config_large",
    severity=Severity.WARNING,
    message=(
        "The configuration takes {used} of the {capacity} of memory that {gateway} has for it. "
        "The largest parts are {largest}."
    ),
    effect="{effect}",
    next=(
        "Give {gateway} more memory, or raise limits.memory_mib if it is set. To make room "
        "instead, delete apps, rules or zones{suspend}"
    ),
)
