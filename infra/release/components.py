"""Prints the components of an installation as CycloneDX 1.6, each with its licenses.

`python components.py [ROOT]`, run by the Python of that installation. ROOT is the file system of an
image, whose Python and Debian packages are listed too. The list has no date, so that builds can be
repeated.
"""

import email
import json
import platform
import re
import sys
from collections.abc import Iterable, Iterator
from importlib import metadata
from pathlib import Path
from typing import Any
from urllib.parse import quote

from smartgw.base.build import record
from smartgw.base.os import programs

Component = dict[str, Any]
PROJECT = "smart-gateway"
NGHTTP2_VERSIONS = {"0.3.0": "1.70.0"}
"""The nghttp2 in each version of ngh2, whose wheels do not say. test_ngh2.py checks the source."""


def build_sbom(components: Iterable[Component]) -> dict[str, Any]:
    """Return the document for this installation."""
    built = record.from_source()
    project = {
        "type": "application",
        "name": PROJECT,
        "version": metadata.version(PROJECT),
        "licenses": _python_licenses(metadata.metadata(PROJECT)),
        "properties": _properties(commit=built.commit, source=built.digest),
    }
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": project},
        "components": sorted(components, key=lambda component: component["purl"]),
    }


def python_packages() -> Iterator[Component]:
    """Yield the installed Python packages, excluding the project itself."""
    for package in metadata.distributions():
        name = re.sub(r"[-_.]+", "-", package.name).lower()
        if name != PROJECT:
            yield _component("pypi", name, package.version, _python_licenses(package.metadata))


def native_components() -> Iterator[Component]:
    """Yield the bundled servers and nghttp2, whose advisories do not name the Python packages."""
    nats = programs.find_nats_server(env={})
    valkey = programs.find_valkey(env={})
    # Go's standard library provides the server's TLS. Its version follows a 32-byte header and a
    # length byte; see Go's debug/buildinfo package.
    (go,) = re.findall(rb"(?s)\xff Go buildinf:.{19}go(1[\d.]+)", Path(nats).read_bytes())
    for kind, name, version, license in (
        ("golang", "github.com/nats-io/nats-server/v2", programs.version_of(nats), "Apache-2.0"),
        ("golang", "stdlib", go.decode(), "BSD-3-Clause"),
        ("generic", "valkey", programs.version_of(valkey), "BSD-3-Clause"),
        ("generic", "nghttp2", NGHTTP2_VERSIONS[metadata.version("ngh2")], "MIT"),
    ):
        yield _component(kind, name, version, [{"expression": license}])


def dashboard_libraries() -> Iterator[Component]:
    """Yield the third-party JavaScript libraries bundled with the dashboard."""
    table = (record.ROOT / "smartgw/features/dashboard/files/README.md").read_text()
    for name, version, license in re.findall(r"^\| (\S+) \| ([\d.]+) \| ([^,]+),", table, re.M):
        yield _component("npm", name, version, [{"expression": license}])


def interpreter() -> Component:
    """Return Python itself, which no Debian package of the image contains."""
    return _component("generic", "python", platform.python_version(), [{"expression": "PSF-2.0"}])


def debian_packages(root: Path) -> Iterator[Component]:
    """Yield an image's Debian packages, with the source package that advisories refer to."""
    for status in (root / "var/lib/dpkg/status.d").iterdir():
        control = email.message_from_string(status.read_text())
        name, version = control["Package"], control["Version"]
        source, _, other_version = control.get("Source", name).partition(" ")
        properties = _properties(
            debian=(root / "etc/debian_version").read_text().partition(".")[0],
            source_name=source,
            source_version=other_version.strip("()") or version,
        )
        found = _component("deb/debian", name, version, _debian_licenses(root, name))
        yield found | {"properties": properties}


def _component(kind: str, name: str, version: str, licenses: list[Any]) -> Component:
    purl = f"pkg:{kind}/{quote(name)}@{quote(version, safe=':')}"
    return {"type": "library", "name": name, "version": version, "purl": purl, "licenses": licenses}


def _python_licenses(fields: metadata.PackageMetadata) -> list[Any]:
    if expressions := fields.get_all("License-Expression"):
        return [{"expression": expressions[0]}]
    # Some packages have the whole text in `License`.
    names = [name for name in fields.get_all("License") or () if 0 < len(name) < 80]
    classifiers = [
        classifier
        for classifier in fields.get_all("Classifier") or ()
        if classifier.startswith("License")
    ]
    return _named(names or [classifier.rpartition(" :: ")[2] for classifier in classifiers])


def _debian_licenses(root: Path, name: str) -> list[Any]:
    file = f"usr/share/doc/{name}/copyright"
    text = (root / file).read_text(errors="replace")
    names = re.findall(r"^License: *(\S.*)", text, re.M) if text.startswith("Format:") else []
    return _named(names or [f"see /{file}"])


def _named(licenses: Iterable[str]) -> list[Any]:
    return [{"license": {"name": name}} for name in sorted(set(licenses))]


def _properties(**values: str) -> list[dict[str, str]]:
    return [{"name": f"smartgw:{name}", "value": value} for name, value in values.items()]


if __name__ == "__main__":
    image_packages = [interpreter(), *debian_packages(Path(sys.argv[1]))] if sys.argv[1:] else []
    listed = [*python_packages(), *native_components(), *dashboard_libraries(), *image_packages]
    print(json.dumps(build_sbom(listed), indent=1))
