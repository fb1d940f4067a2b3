"""Remembers the labels that each container's image had.

An engine can drop an image's record while its container runs, as after a rebuild. The labels that
the container inherited would then look like its own.
"""

import json
import logging
from collections.abc import Mapping, Set
from contextlib import suppress
from pathlib import Path

from smartgw_hosts.containers.labels import PREFIX
from smartgw_hosts.files import write_atomic

_log = logging.getLogger(__name__)


class ImageLabels:
    """The `smartgw.*` labels of images, by the id of the container, whose image never changes.

    Args:
        file: Where they are kept for the agent's next start.
        saves: Whether to write to that file too.
    """

    def __init__(self, file: Path | None = None, *, saves: bool = True) -> None:
        self._file = file if saves else None
        self._labels: dict[str, dict[str, str]] = {}
        if file is not None:
            with suppress(OSError, ValueError, TypeError, AttributeError):
                stored = json.loads(file.read_bytes())
                self._labels = {container: dict(labels) for container, labels in stored.items()}

    def get(self, container_id: str) -> Mapping[str, str] | None:
        return self._labels.get(container_id)

    def remember(self, container_id: str, labels: Mapping[str, str]) -> None:
        ours = {name: text for name, text in labels.items() if name.lower().startswith(PREFIX)}
        self._labels[container_id] = ours
        if ours:
            self._save()

    def keep_only(self, existing: Set[str]) -> None:
        """Forget the containers that have been removed."""
        forgotten = [self._labels.pop(container) for container in self._labels.keys() - existing]
        if any(forgotten):
            self._save()

    def _save(self) -> None:
        if self._file is None:
            return
        labeled = {container: labels for container, labels in self._labels.items() if labels}
        try:
            write_atomic(self._file, json.dumps(labeled))
        except OSError as error:
            _log.warning("cannot save the images' labels in %s (%s)", self._file, error.strerror)
