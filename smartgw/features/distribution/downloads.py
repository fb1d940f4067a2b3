"""The files that a gateway offers to new machines."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from smartgw.base.build import download, installer, wheels


@dataclass(frozen=True, slots=True)
class Downloads:
    """An installer's bundle, and the scripts that download it.

    Attributes:
        files: The content or location of each file, by SHA-256 digest.
        common_script: The digest of the script that all gateways of this version serve.
        compiled_script: The digest of the script that also offers wheels that gateways have
            compiled. Other gateways may not have it.
    """

    files: Mapping[str, bytes | Path]
    common_script: str
    compiled_script: str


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

    def add_script(offered: Mapping[str, str]) -> str:
        text = json.dumps(manifest | {"files": offered}, indent=1, sort_keys=True)
        return add(Path(download.__file__).read_bytes() + f"\n\nmain({text!r})\n".encode())

    common = {name: digests[name] for name in digests if f"-{wheels.LOCAL_BUILD}-" not in name}
    common_script = add_script(common)
    compiled_script = add_script(digests)
    if build is not None:
        (pure,) = (name for name in digests if name.endswith(wheels.PURE_SUFFIX))
        name, wheel = wheels.add_compiled(pure, (bundle / pure).read_bytes(), build)
        compiled_script = add_script(digests | {name: add(wheel)})
    return Downloads(files, common_script, compiled_script)
