"""Reads a zone file and expands its `$INCLUDE` directives, which the API refuses.

As in BIND, the origin and the current owner are restored after an included file, but `$TTL` is not.
"""

import re
from pathlib import Path
from typing import Final

import dns.exception
import dns.name

from smartgw.client.errors import CommandError
from smartgw_dns.zones.master import MAX_ZONE_FILE_BYTES
from smartgw_dns.zones.provider_files import ProviderTokenizer, apex_of
from smartgw_dns.zones.zone import wire_of

MAX_INCLUDE_DEPTH: Final = 10
MAX_INCLUDES: Final = 1_000
_ORIGIN: Final = re.compile(rb"^\s*\$ORIGIN\s+([!-~]+)", re.IGNORECASE | re.MULTILINE)
_RECORD: Final = re.compile(rb"^[^\s;$]", re.MULTILINE)
_FILE_NAME: Final = re.compile(r"(?:db\.)?(.+?)(?:\.zone|\.db|\.dns|\.txt)?\Z")


def infer_origin(path: Path, data: bytes) -> str:
    """Infer a zone file's origin from its SOA record, its first $ORIGIN or its file name."""
    apex = apex_of(data.decode("utf-8-sig", "replace"))
    if apex is not None:
        return apex
    origin_match, first = _ORIGIN.search(data), _RECORD.search(data)
    if origin_match is not None and (first is None or origin_match.start() < first.start()):
        return origin_match[1].decode()
    name_match = _FILE_NAME.match(path.name)
    return name_match[1] if name_match else path.name


class ZoneFile:
    """A zone file that is ready to upload. Raises CommandError if it cannot be read or expanded.

    Attributes:
        zone: The zone's name, which is inferred unless it is given.
        data: The file's content, with the included files inserted.
        included: The resolved paths of the included files.
    """

    def __init__(self, path: Path, zone: str | None = None) -> None:
        self.path = path
        self.included: list[Path] = []
        self._expanded = bytearray()
        self._sources: list[tuple[Path, int]] = []
        try:
            self.data = path.read_bytes()
            self.zone = infer_origin(path, self.data) if zone is None else zone
            if b"$INCLUDE" in self.data.upper():
                self._apex = dns.name.from_text(self.zone)
                self._expand(path, self.data, origin=self._apex, owner=None, depth=0)
                self.data = bytes(self._expanded)
        except OSError as error:
            raise CommandError(f"{error.filename or path}: {error.strerror}") from None
        except dns.exception.DNSException as error:
            raise CommandError(f"{path}: invalid zone name: {error}") from None

    def locate(self, error: str) -> str:
        """Replace the line number in an API error with the file and line that it came from."""
        match = re.match(r"line (\d+): ", error)
        if match is None:
            return f"{self.path}: {error}"
        path, line, message = self.path, int(match[1]), error[match.end() :]
        if self._sources:
            path, line = self._sources[min(line, len(self._sources)) - 1]
            # These further line numbers refer to the expanded file.
            message = message.partition("; also check line")[0]
        return f"{path}:{line}: {message}"

    def _expand(
        self,
        path: Path,
        data: bytes,
        *,
        origin: dns.name.Name,
        owner: dns.name.Name | None,
        depth: int,
    ) -> None:
        text = data.decode("utf-8-sig", "surrogateescape").replace("\r\n", "\n")
        lines = text.split("\n")
        tokenizer = ProviderTokenizer(f"{text}\n", wire_of(self._apex))
        while (line := tokenizer.line_number) <= len(lines):
            try:
                tokenizer.count = 0
                words = tokenizer.get_remaining()
                tokenizer.get_eol()
                entry = lines[line - 1 : tokenizer.line_number - 1]
                keyword = words[0].value.upper() if entry[0].startswith("$") else ""
                if keyword == "$INCLUDE":
                    if len(words) not in (2, 3):
                        raise ValueError("expected $INCLUDE FILE or $INCLUDE FILE ORIGIN")
                    inner = tokenizer.as_name(words[2], origin) if words[2:] else origin
                    file = self._find(words[1].value, depth)
                    self._append([f"$ORIGIN {inner}"], path, line)
                    content = file.read_bytes()
                    self._expand(file, content, origin=inner, owner=owner, depth=depth + 1)
                    entry = [f"$ORIGIN {origin}"]
                elif keyword == "$ORIGIN":
                    origin = tokenizer.as_name(words[-1], origin)
                elif words and not keyword:
                    if not entry[0].startswith((" ", "\t")):
                        owner = tokenizer.as_name(words[0], origin)
                    elif owner is not None:
                        entry[0] = f"{owner}{entry[0]}"
                self._append(entry, path, line)
            except (dns.exception.DNSException, ValueError) as error:
                raise CommandError(f"{path}:{line}: {error}") from None

    def _find(self, name: str, depth: int) -> Path:
        """Return the path of an included file. Raises ValueError if it must not be read."""
        directory = self.path.parent.resolve()
        file = directory / name
        # A zone file from someone else must not make this command upload arbitrary files.
        if not file.is_file() or not file.resolve().is_relative_to(directory):
            raise ValueError(
                f"cannot include {name}: put the file in or below {directory}, and give its path "
                "relative to that directory"
            )
        if depth >= MAX_INCLUDE_DEPTH:
            raise ValueError(f"$INCLUDE loops, or is nested more than {MAX_INCLUDE_DEPTH} deep")
        if len(self.included) >= MAX_INCLUDES:
            raise ValueError(f"the zone has more than {MAX_INCLUDES:,} $INCLUDE directives")
        self._check_size(file.stat().st_size)
        self.included.append(file.resolve())
        return file

    def _append(self, lines: list[str], path: Path, first_line: int) -> None:
        for number, line in enumerate(lines, first_line):
            data = f"{line}\n".encode(errors="surrogateescape")
            self._check_size(len(data))
            self._expanded += data
            self._sources.append((path, number))

    def _check_size(self, added_bytes: int) -> None:
        if len(self._expanded) + added_bytes > MAX_ZONE_FILE_BYTES:
            raise ValueError(f"the expanded zone is larger than {MAX_ZONE_FILE_BYTES >> 20} MiB")
