"""The settings of plugins in Python (contract 15.14)."""

from typing import Annotated

from pydantic import Field

from smartgw.base.settings.values import (
    Count,
    FilePath,
    FileRule,
    Seconds,
    Section,
)


class PluginsConfig(Section):
    """The plugins that the operator has written."""

    dir: Annotated[FilePath | None, FileRule(may_be_missing="folder")] = Field(
        default=None,
        examples=["/etc/smartgw/plugins"],
        description="Folder with plugins in Python. The plugin `python` in rules names one of its "
        "files. A changed file applies within a second. Without it there are none.",
    )
    timeout: Seconds = Field(
        default=0.05,
        description="Timeout in seconds of a call of such a plugin. Later calls wait for this one, "
        "so a higher value lets a slow plugin delay more requests.",
    )
    memory: Annotated[Count, Field(ge=64 << 20)] = Field(
        default=256 << 20,
        description="Maximum memory of the process of such a plugin, by default 256 MiB. Each "
        "worker has a process for each file.",
    )
    waiting: Count = Field(
        default=100,
        description="Maximum number of requests in a worker that wait for a file. Others get 503.",
    )
