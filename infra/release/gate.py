"""Decides whether known vulnerabilities block a release.

OSV-Scanner matches components against advisories, but a missing or empty database can produce a
clean result. Each scan therefore includes controls: packages that are known to be vulnerable.
"""

import json
import os
import subprocess
import tempfile
import tomllib
import zipfile
import zlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from datetime import date
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

HIGH = 7.0
"""The lowest CVSS score that blocks a release. Unrated advisories also block it."""
RATINGS = {"LOW": 0.1, "MODERATE": 4.0, "MEDIUM": 4.0, "HIGH": HIGH, "CRITICAL": 9.0}
"""The lowest score for each severity label, for advisories that have only a label."""
DATABASE_DAYS = 7
SCAN_SECONDS = 600
NOT_CHECKED_NOTE = "not checked: other libraries inside packages, such as OpenSSL in cryptography"
DEBIAN_TESTING = "Debian:14"
"""The Debian release that still fixes vulnerabilities by moving to new upstream versions."""


class Package(NamedTuple):
    """A component as advisories name it."""

    ecosystem: str
    name: str
    version: str


CONTROLS = {
    "PyPI": Package("PyPI", "pyyaml", "5.3.1"),  # CVE-2020-14343
    "npm": Package("npm", "lodash", "4.17.20"),  # CVE-2021-23337
    "Debian:13": Package("Debian:13", "glibc", "2.36-9"),  # CVE-2023-4911
    "Go": Package("Go", "github.com/nats-io/nats-server/v2", "2.10.26"),  # CVE-2025-30215
    "Bitnami": Package("Bitnami", "valkey", "8.0.1"),  # CVE-2025-49844
    DEBIAN_TESTING: Package(DEBIAN_TESTING, "nghttp2", "1.56.0-1"),  # CVE-2023-44487
}


class Verdict(StrEnum):
    """The result of the gate. Only a `passed` candidate becomes a release."""

    PASSED = "passed"
    REFUSED = "refused"
    UNCHECKED = "unchecked"


class Unchecked(Exception):
    """Some components could not be scanned. The message explains why."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A vulnerability in a package, with all of its ids. `accepted` explains a waiver."""

    package: Package
    ids: tuple[str, ...]
    score: float | None
    accepted: str | None

    @property
    def blocks_release(self) -> bool:
        return not self.accepted and (self.score is None or self.score >= HIGH)

    def __str__(self) -> str:
        rating = "not rated" if self.score is None else f"score {self.score}"
        line = f"{self.package.name} {self.package.version}: {', '.join(self.ids)}, {rating}"
        reason = f"; accepted: {self.accepted}" if self.accepted else ""
        return f"{'STOPS' if self.blocks_release else 'noted'}  {line}{reason}"


def check(
    folder: Path, database: Path | None, accepted: Mapping[str, str], today: date
) -> tuple[Verdict, str]:
    """Return the verdict and report for all component lists in a directory.

    `database` is a local copy of OSV. Without it, the scanner queries the online service.
    """
    sboms = (json.loads(path.read_bytes()) for path in folder.glob("*.cdx.json"))
    packages = {_package(component) for sbom in sboms for component in sbom["components"]}
    try:
        exports = [*_exports(database, packages, today)] if database else []
        found = findings(packages, _scan(packages | _controls(packages), database), accepted)
    except Unchecked as error:
        return Verdict.UNCHECKED, f"unchecked on {today}: {error}\n"
    blocking = sum(finding.blocks_release for finding in found)
    verdict = Verdict.REFUSED if blocking else Verdict.PASSED
    summary = (
        f"{verdict} on {today} by {'a local copy of OSV' if database else 'OSV'}: "
        f"{len(packages)} components, {blocking} of {len(found)} findings stop it"
    )
    lines = (summary, *sorted(map(str, found)), *exports, NOT_CHECKED_NOTE)
    return verdict, "\n".join(lines) + "\n"


def findings(
    packages: Collection[Package], scanned: Mapping[str, Any], accepted: Mapping[str, str]
) -> list[Finding]:
    """Extract the findings for `packages`. Raises Unchecked if the scan is incomplete."""
    entries = {
        Package(*(entry["package"][field] for field in Package._fields)): entry
        for result in scanned["results"]
        for entry in result["packages"]
    }
    for control in sorted(_controls(packages)):
        if not entries.get(control, {}).get("groups"):
            raise Unchecked(
                f"the database of {control.ecosystem} is missing or incomplete: it does not know "
                f"that {control.name} {control.version} is vulnerable"
            )
    if skipped := sorted(package.name for package in packages if package not in entries):
        raise Unchecked(f"the scanner skipped {', '.join(skipped)}")
    return [item for package in packages for item in _findings(package, entries[package], accepted)]


def read_accepted(text: str, today: date) -> dict[str, str]:
    """Return the unexpired waivers in `accepted.toml`, by id. Raises ValueError."""
    reasons = {}
    for name, entry in tomllib.loads(text).items():
        match entry:
            case {"reason": str(reason), "until": until} if reason and type(until) is date:
                if today <= until:
                    reasons[name] = reason
            case _:
                raise ValueError(f"accepted.toml: [{name}] needs a `reason` and a date `until`")
    return reasons


def _findings(
    package: Package, entry: Mapping[str, Any], accepted: Mapping[str, str]
) -> Iterator[Finding]:
    severities = {
        advisory["id"]: advisory.get("database_specific", {}).get("severity")
        for advisory in entry.get("vulnerabilities", ())
    }
    for group in entry.get("groups", ()):
        ids = tuple(sorted({*group["ids"], *(group.get("aliases") or ())}))
        scores = [RATINGS[severities[name]] for name in ids if severities.get(name) in RATINGS]
        if group.get("max_severity"):
            scores.append(float(group["max_severity"]))
        reason = next((accepted[name] for name in ids if name in accepted), None)
        yield Finding(package, ids, max(scores, default=None), reason)


def _package(component: Mapping[str, Any]) -> Package:
    kind = component["purl"].removeprefix("pkg:").partition("/")[0]
    name, version = component["name"], component["version"]
    # C programs have no ecosystem of their own, so we use distributors that follow upstream.
    if kind == "generic" and name in ("python", "valkey"):
        return Package("Bitnami", name, version)
    if (kind, name) == ("generic", "nghttp2"):
        return Package(DEBIAN_TESTING, name, f"{version}-1")
    if kind != "deb":
        return Package({"pypi": "PyPI", "golang": "Go"}.get(kind, kind), name, version)
    properties = {
        item["name"].removeprefix("smartgw:"): item["value"] for item in component["properties"]
    }
    return Package(
        f"Debian:{properties['debian']}", properties["source_name"], properties["source_version"]
    )


def _controls(packages: Collection[Package]) -> set[Package]:
    if not packages:
        raise Unchecked("no file *.cdx.json lists a component")
    try:
        return {CONTROLS[package.ecosystem] for package in packages}
    except KeyError as error:
        raise Unchecked(f"CONTROLS in gate.py has no package of {error}") from None


def _exports(database: Path, packages: Collection[Package], today: date) -> Iterator[str]:
    """Describe each required export. Raises Unchecked if any is missing, corrupt or stale."""
    for name in sorted({package.ecosystem.partition(":")[0] for package in packages}):
        file = database / "osv-scanner" / name / "all.zip"
        if not file.exists():
            raise Unchecked(f"{file} is missing")
        # Read every advisory: the scanner skips corrupt ones, and file times are unreliable.
        try:
            with zipfile.ZipFile(file) as export:
                days = [
                    json.loads(export.read(item))["modified"][:10] for item in export.namelist()
                ]
            newest = date.fromisoformat(max(days))
        except (zipfile.BadZipFile, zlib.error, ValueError, KeyError, TypeError) as error:
            raise Unchecked(f"{file} is empty or damaged: {error}") from None
        if (today - newest).days > DATABASE_DAYS:
            raise Unchecked(f"{file} is older than {DATABASE_DAYS} days: it ends on {newest}")
        yield f"database of {name}: {len(days)} advisories until {newest}"


def _scan(packages: Collection[Package], database: Path | None) -> Any:
    command = ["osv-scanner", "scan", "source", "--format=json", "--all-packages", "--all-vulns"]
    environment = dict(os.environ)
    if database is not None:
        command.append("--offline")
        environment["OSV_SCANNER_LOCAL_DB_CACHE_DIRECTORY"] = str(database)
    with tempfile.TemporaryDirectory() as work:
        # The scanner's own format can name Debian's release and source packages.
        listed = [{"package": package._asdict()} for package in sorted(packages)]
        file = Path(work, "packages.json")
        file.write_text(json.dumps({"results": [{"packages": listed}]}))
        command.append(f"--lockfile=osv-scanner:{file}")
        try:
            process = subprocess.run(
                command, env=environment, capture_output=True, text=True, timeout=SCAN_SECONDS
            )
        except FileNotFoundError:
            raise Unchecked("osv-scanner is not on the PATH; install version 2") from None
        except subprocess.TimeoutExpired:
            raise Unchecked(f"osv-scanner gave no answer within {SCAN_SECONDS} s") from None
    # Exit code 1 means that vulnerabilities were found.
    if process.returncode not in (0, 1) or not process.stdout.startswith("{"):
        last_error = process.stderr.strip().rpartition("\n")[2]
        raise Unchecked(f"the database is out of reach, or osv-scanner has failed: {last_error}")
    return json.loads(process.stdout)
