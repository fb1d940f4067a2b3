"""Connects the installation feature to the gateway."""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from smartgw.base.telemetry.problem import Finding
from smartgw.cli.local_gateway import DIRECTORY_VARIABLE
from smartgw.control.api.operations import BoundOperation
from smartgw.control.context import Context
from smartgw.control.feature import Feature, Tag
from smartgw.features.installation.api import MembershipApi
from smartgw.features.installation.host_access import InstallationAccess
from smartgw.features.installation.machine.directory import MachineDirectory
from smartgw.features.installation.machine.status import read_status
from smartgw.features.installation.problems import MACHINE_FAILING
from smartgw.features.installation.records import KINDS
from smartgw.features.tunnels.feature import TunnelsFeature


class InstallationFeature(Feature):
    """The records of an installation that `smartgw init` created."""

    kinds = KINDS
    problems = (MACHINE_FAILING,)
    api_tags = (Tag("installation", "The clusters and machines of an installation."),)

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        # The supervisor sets this variable for the gateway that it runs.
        root = os.environ.get(DIRECTORY_VARIABLE)
        self._directory = MachineDirectory(Path(root)) if root else None
        context.feature(TunnelsFeature).service.access = InstallationAccess(
            context, self._directory
        )

    def routes(self) -> Iterable[BoundOperation]:
        return (*MembershipApi(self.context).bounds,)

    async def check(self, now: float) -> Sequence[Finding]:
        """Report the supervisor's errors. They come from a file, because NATS may be the cause."""
        status = None if self._directory is None else read_status(self._directory)
        if status is None or not status.errors:
            return ()
        return (Finding(MACHINE_FAILING, {"errors": status.describe_errors()}),)
