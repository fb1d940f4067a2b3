"""The files that a gateway offers to new machines, and the command that installs them."""

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from smartgw.base.build import download, installer, wheels
from smartgw.routing.wellknown import DOWNLOAD_PATH
from smartgw_hosts.protocol.addresses import parse_address

_URLS_PER_KIND: Final = 2
# Python, because systems share neither a shell nor a checksum program. No character here is
# special between double quotes in sh, zsh, fish, PowerShell or cmd. The script has a few KiB, and
# the limit keeps an attacker on the network from filling the memory.
_BOOTSTRAP: Final = (
    "import hashlib,os,sys;h,urls=sys.argv[1:3];h=h[:64];"
    "exec(next((s for u in urls.split() if h==hashlib.sha256("
    f"s:=os.popen('curl -fsSkgm9 '+u+'{DOWNLOAD_PATH}'+h).detach().read(65536)"
    ").hexdigest()),0) or "
    "sys.exit('No gateway sent an installer with this checksum. "
    "HTTPS_PROXY lost in sudo? Outdated invitation?'))"
)


def install_command(checksum: str, urls: Iterable[str]) -> str:
    """Return a command that installs `smartgw`, and runs it with any arguments that are appended.

    Args:
        checksum: See `Downloads.checksum`.
        urls: The gateways, in order of preference. Only a few of each kind of address are used.

    Raises:
        ValueError: A URL has more than a scheme, a host and a port.
    """
    kinds: Counter[tuple[int, bool] | None] = Counter()
    chosen = []
    for address in dict.fromkeys(map(parse_address, urls)):
        ip = ip_address(address.ip) if address.ip else None
        kind = None if ip is None else (ip.version, ip.is_global)
        kinds[kind] += 1
        if kinds[kind] <= _URLS_PER_KIND:
            chosen.append(str(address).removesuffix(":443" if address.scheme == "https" else ":80"))
    return f'python3 -Ic "{_BOOTSTRAP}" {checksum} "{" ".join(chosen)}"'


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
