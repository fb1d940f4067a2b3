"""The build record, which ties the files of an installation to their source.

File names are relative to the wheel root, so a clone and a wheel of the same source have the same
digest.
"""

import hashlib
import json
import subprocess
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from smartgw.base.build import native

ROOT: Final = Path(__file__).parents[3]
"""The root of the clone, or the directory where the packages are installed."""
RECORD: Final = "smartgw/installation/record.json"
_PACKAGES: Final = ("smartgw", "hosts/smartgw_hosts", "dns/smartgw_dns", "certs/smartgw_certs")

FileHashes = Mapping[str, str]
"""Maps each file name to its hex SHA-256 digest."""


@dataclass(frozen=True, slots=True)
class BuildRecord:
    """The inputs and outputs of a build. `commit` may be empty; `tools` maps names to versions."""

    commit: str
    sources: FileHashes
    compiled: FileHashes = field(default_factory=dict)
    tools: Mapping[str, str] = field(default_factory=dict)

    @property
    def digest(self) -> str:
        """A combined hash of all source files."""
        return "sha256:" + hashlib.sha256(checksums(self.sources).encode()).hexdigest()

    def as_json(self) -> str:
        return json.dumps(asdict(self), indent=1, sort_keys=True) + "\n"


def read(root: Path = ROOT) -> BuildRecord | None:
    """Return the build record, or None in a clone. Raises ValueError if it is corrupt."""
    try:
        document = json.loads((root / RECORD).read_bytes())
        tables = (dict(document[name]) for name in ("sources", "compiled", "tools"))
        return BuildRecord(str(document["commit"]), *tables)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ValueError(f"{root / RECORD} cannot be read; reinstall the wheel") from error


def from_source(root: Path = ROOT) -> BuildRecord:
    """Return a record of the current source. Raises ValueError if the stored record is corrupt."""
    sources = _sources(root)
    if (built := read(root)) is None:
        return BuildRecord(_commit(root), sources)
    # An sdist has no Git history, but its build record contains the commit.
    return BuildRecord(built.commit if built.sources == sources else "", sources)


def differences(record: BuildRecord, root: Path = ROOT) -> dict[str, str]:
    """Return "changed", "missing" or "added" for each file that differs from the record."""
    recorded = {**record.sources, **record.compiled}
    actual = _sources(root) | hash_files(root / native.LIBRARY, root)
    return {
        name: "missing" if name not in actual else "changed" if name in recorded else "added"
        for name in sorted(recorded | actual)
        if recorded.get(name) != actual.get(name)
    }


def hash_files(folder: Path, root: Path) -> dict[str, str]:
    """Hash all files under `folder` except Python caches, keyed by path relative to `root`."""
    return {
        path.relative_to(root).as_posix(): hashlib.sha256(_content(path)).hexdigest()
        for path in folder.rglob("*")
        if (path.is_file() or path.is_symlink()) and path.parent.name != "__pycache__"
    }


def checksums(hashes: FileHashes) -> str:
    """Return the lines that `sha256sum` prints for these files, sorted by name."""
    return "".join(f"{hashes[name]}  {name}\n" for name in sorted(hashes))


def _content(path: Path) -> bytes:
    # Hash symlinks to directories too, because Python would import them in place of a module.
    return path.read_bytes() if path.is_file() else bytes(path.readlink())


def _sources(root: Path) -> dict[str, str]:
    hashes: dict[str, str] = {}
    for package in map(Path, _PACKAGES):
        installed = root / package.name
        folder = installed if installed.is_dir() else root / package
        hashes |= hash_files(folder, folder.parent)
    hashes.pop(RECORD, None)
    return hashes


def _commit(root: Path) -> str:
    """Return the commit of a clone, with "-modified" if the packages differ from it."""
    if not (root / ".git").exists():
        return ""

    def git(*args: str) -> str:
        command = ("git", "--no-optional-locks", *args)
        return subprocess.check_output(command, cwd=root, text=True, stderr=subprocess.DEVNULL)

    try:
        modified = git("status", "--porcelain", "pyproject.toml", *_PACKAGES)
        return git("rev-parse", "HEAD").strip() + ("-modified" if modified else "")
    except OSError, subprocess.CalledProcessError:
        return ""
