"""The `[plugins]` section of the settings."""

from typing import Annotated

from pydantic import (
    Field,
)

from smartgw.settings.values import (
    Count,
    FilePath,
    FileRule,
    PerMachine,
    Seconds,
    Section,
)


class PluginsConfig(Section):
    """Custom Python plugins."""

    dir: PerMachine[Annotated[FilePath | None, FileRule(may_be_missing="folder")]] = Field(
        default=None,
        examples=["/etc/smartgw/plugins"],
        description=(
            "Directory of Python plugin files, which rules refer to with the `python` plugin. "
            "Changes take effect within a second."
        ),
    )
    timeout: Seconds = Field(
        default=0.05,
        description=(
            "Timeout in seconds for a plugin call. Calls are serialized, so a higher value lets "
            "a slow plugin delay more requests."
        ),
    )
    max_memory_bytes: Annotated[Count, Field(ge=64 << 20)] = Field(
        default=256 << 20,
        description=(
            "Memory limit for each plugin process. Each worker runs one process per plugin file."
        ),
    )
    max_pending_requests: Count = Field(
        default=100,
        description=(
            "Maximum number of requests per worker that can wait for one plugin. Additional "
            "requests get a 503."
        ),
    )
