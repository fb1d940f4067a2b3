"""The files that a gateway offers to new machines."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from smartgw.base.build import download, installer, wheels


@dataclass(frozen=True, slots=True)
class Downloads:
    """An installer's bundle, and the script that downloads it.

    Attributes:
        files: The content or location of each file, by SHA-256 digest.
        checksum: The digest of the script, which all gateways of this version serve. If gateways
            have compiled wheels, `_` and the digest of their list follow. Other gateways may not
            have those files.
    """

    files: Mapping[str, bytes | Path]
    checksum: str


def load_downloads(bundle: Path, build: Path | None) -> Downloads:
    """Verify and index a bundle, and add a wheel with the compiled modules in `build`.

    Raises:
        OSError, ValueError: The bundle is damaged.
    """
    manifest = json.loads((bundle / installer.MANIFEST).read_bytes())
    digests: dict[str, str] = manifest["files"]
    files: dict[str, bytes | Path] = {}
    for name, digest in digests.items():
        if sha256((bundle / name).read_bytes()).hexdigest() != digest:
            raise ValueError(f"{name} has the wrong checksum")
        files[digest] = bundle / name

    def add(content: bytes) -> str:
        digest = sha256(content).hexdigest()
        files[digest] = content
        return digest

    builds = {name: digests[name] for name in digests if f"-{wheels.LOCAL_BUILD}-" in name}
    common = {name: digests[name] for name in digests if name not in builds}
    text = json.dumps(manifest | {"files": common}, indent=1, sort_keys=True)
    checksum = add(Path(download.__file__).read_bytes() + f"\n\nmain({text!r})\n".encode())
    if build is not None:
        (pure,) = (name for name in digests if name.endswith(wheels.PURE_SUFFIX))
        name, wheel = wheels.add_compiled(pure, (bundle / pure).read_bytes(), build)
        builds[name] = add(wheel)
    if builds:
        checksum += "_" + add(json.dumps(builds, sort_keys=True).encode())
    return Downloads(files, checksum)
