"""The system packages in .ci/packages, and the errors for tests that cannot use them."""

from dataclasses import dataclass
from pathlib import Path

from tests.support.paths import REPO


@dataclass(frozen=True, slots=True)
class Package:
    name: str
    source: str
    requirement: str
    """The name together with the pinned version, if there is one."""

    def __str__(self) -> str:
        source = {"debian": "Debian", "conda": "conda-forge"}[self.source]
        return f"{source} package {self.name}"


def _read_packages() -> dict[str, Package]:
    packages: dict[str, Package] = {}
    for line in (REPO / ".ci/packages").read_text().splitlines():
        if line and not line.startswith("#"):
            _, source, name, *programs = line.split()
            packages |= dict.fromkeys(programs, Package(name.partition("=")[0], source, name))
    return packages


PACKAGES = _read_packages()
"""The package of each program, and of each file that tests read by its absolute path."""

forbidden = False
"""Whether a test of the default tier is running."""


class MissingProgram(FileNotFoundError):
    """An external program or file is not installed. Under pytest, this skips the test."""

    def __init__(self, program: str, variable: str | None = None) -> None:
        package = PACKAGES.get(program, f"package {program}")
        alternative = f", or set {variable} to its path" if variable else ""
        super().__init__(f"{program} not found: install the {package}{alternative}")


def check_allowed(program: str) -> None:
    """Fail a default-tier test that uses a system package, even where the package is installed."""
    if forbidden and program in PACKAGES:
        raise AssertionError(
            f"A test of the default tier must not use the {PACKAGES[program]}. "
            f'Mark it with @pytest.mark.needs("{program}") to move it to the extended tier.'
        )


def find_file(path: str) -> Path:
    """Return a file of a system package.

    Raises:
        MissingProgram: The file does not exist.
    """
    check_allowed(path)
    if not Path(path).exists():
        raise MissingProgram(path)
    return Path(path)
