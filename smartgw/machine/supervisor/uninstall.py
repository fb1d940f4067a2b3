"""Stops a machine for good, and deletes everything that `init` or `join` created."""

import os
import shutil
import time
from contextlib import suppress
from typing import Final

from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.directory import MachineDirectory
from smartgw.features.gateways.local.status import Departure, mark_departure, read_status
from smartgw.machine.supervisor import systemd
from smartgw.machine.supervisor.privileges import belongs_to_service
from smartgw_hosts.files import remove_file

_STOP_SECONDS: Final = 450.0
"""Longer than the supervisor takes to drain a busy gateway."""


def uninstall(directory: MachineDirectory, reason: Departure = Departure.REMOVED) -> None:
    """Stop the supervisor, and delete its unit and files. An interrupted call can be repeated.

    The backup key is kept, because it may be the only copy.

    Raises:
        CommandError: The supervisor did not stop.
        OSError: A file could not be deleted.
    """
    mark_departure(directory, reason)
    systemd.remove(directory)
    deadline = time.monotonic() + _STOP_SECONDS
    while (status := read_status(directory)) is not None:
        if time.monotonic() > deadline:
            raise CommandError(
                f"the supervisor (pid {status.pid}) did not stop; kill it, and run this again"
            )
        time.sleep(0.1)
    if belongs_to_service(directory):
        # The directory may outlive the machine, and `join` accepts only the caller's own.
        os.chown(directory.root, os.geteuid(), os.getegid())
        directory.root.chmod(0o700)  # This also disables any ACL that the service user has added.
    directory.config.unlink(missing_ok=True)
    # `managed` goes last, because the membership in it shows that there is something to delete.
    for path in (directory.keys, directory.data, directory.run, directory.logs, directory.managed):
        with suppress(FileNotFoundError):
            shutil.rmtree(path)
    remove_file(directory.left)
    with suppress(OSError):  # it is a mount point, or holds other files
        directory.root.rmdir()
