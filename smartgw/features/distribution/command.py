"""The command that installs Smart Gateway from the gateways."""

from collections import Counter
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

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
