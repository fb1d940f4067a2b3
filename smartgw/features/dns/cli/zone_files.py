"""Reads a zone file."""

import re
from pathlib import Path
from typing import Final

from smartgw.client.errors import CommandError

_ORIGIN: Final = re.compile(r"^[ \t]*\$ORIGIN[ \t]+([^\s;]+)", re.IGNORECASE | re.MULTILINE)
_RECORD: Final = re.compile(r"^([^\s;$][^\s;]*)((?:[ \t]+(?:IN|\d\w*))*[ \t]+SOA\b)?", re.I | re.M)
_FILE_NAME: Final = re.compile(r"(?:db\.)?(.+?)(?:\.zone|\.db|\.dns|\.txt)?\Z")


def infer_origin(path: Path, data: bytes) -> str:
    """Infer a zone file's origin from its SOA record, its first $ORIGIN or its file name."""
    text = data.decode("utf-8-sig", "replace")
    first = _RECORD.search(text)
    owner = first[1] if first and first[2] else "@"
    if owner.endswith("."):
        return owner
    if origins := _ORIGIN.findall(text, 0, first.start() if first else len(text)):
        return str(origins[-1]) if owner == "@" else f"{owner}.{origins[-1].lstrip('.')}"
    name_match = _FILE_NAME.match(path.name)
    return name_match[1] if name_match else path.name


class ZoneFile:
    """A zone file that is ready to upload. Raises CommandError if it cannot be read.

    Attributes:
        zone: The zone's name, which is inferred unless it is given.
        data: The file's content.
    """

    def __init__(self, path: Path, zone: str | None = None) -> None:
        self.path = path
        try:
            self.data = path.read_bytes()
            self.zone = infer_origin(path, self.data) if zone is None else zone
        except OSError as error:
            raise CommandError(f"{error.filename or path}: {error.strerror}") from None

    def locate(self, error: str) -> str:
        """Prefix an API error with the file's path and the line number, if it has one."""
        match = re.match(r"line (\d+): ", error)
        if match is None:
            return f"{self.path}: {error}"
        return f"{self.path}:{match[1]}: {error[match.end() :]}"
