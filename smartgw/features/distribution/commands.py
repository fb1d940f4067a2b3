"""The commands that install `smartgw`, and then run it with any arguments that are appended.

Each is a single command, so that `sudo` in front applies to all of it. The POSIX ones mean the same
in sh, bash, zsh and fish.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from ipaddress import ip_address
from typing import Final

from smartgw.routing.wellknown import DOWNLOAD_PATH
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.addresses import Address, parse_address

SCRIPT_PATH: Final = "/install"
"""Where the API hostname serves `install_script`."""
MAX_SHORT_LINE: Final = 300
"""The length of an invitation that starts with `short_command`."""

_LONGEST_ARGUMENTS: Final = " host --app APP --join "
_URLS_PER_KIND: Final = 2
_MAX_SCRIPT_BYTES: Final = 65_536
"""The script has a few KiB. The limit keeps an attacker on the network from filling the memory."""
_NO_INSTALLER: Final = (
    "No gateway sent an installer with this checksum. Outdated invitation, or HTTPS_PROXY not set?"
)


def short_command(api_url: str) -> str:
    """Return the command for an API hostname whose certificate curl can verify."""
    url = _without_default_port(parse_address(api_url)) + SCRIPT_PATH
    # An empty script would succeed, but empty braces are an error. `|| echo exit 1` is too long.
    return f'sh -c "{{ $(curl -fsS {url}) }}" -'


def install_script(checksum: str, urls: Iterable[str]) -> str:
    """Return the script that `short_command` runs. The arguments are as for `checksum_command`."""
    steps = "".join(f"  {step}\n" for step in _steps(checksum, urls))
    # The opening brace is the first byte, so that every truncation is a syntax error.
    return f"{{ # Downloads the Smart Gateway installer, verifies it, and runs it.\n{steps}}}"


def checksum_command(checksum: str, urls: Iterable[str]) -> str:
    """Return the command that needs neither DNS nor a certificate.

    Args:
        checksum: See `Downloads.checksum`.
        urls: The gateways, in order of preference. Only a few of each kind of address are used.

    Raises:
        ValueError: A URL has more than a scheme, a host and a port.
    """
    return f"sh -c '{' '.join(_steps(checksum, urls))}' -"


def windows_command(checksum: str, urls: Iterable[str]) -> str:
    """Return the equivalent of `checksum_command` for PowerShell."""
    digest, _, builds = checksum.partition("_")
    steps = (
        f'$sum = "{digest}"; $urls = "{_choose_urls(urls)}"; $file = New-TemporaryFile;',
        "foreach ($url in -split $urls) {",
        f'curl.exe -fsSkg -m 9 -o $file "$url{DOWNLOAD_PATH}$sum";',
        "if ((Get-FileHash $file).Hash -eq $sum) {",
        f'py -I $file "${{sum}}_{builds}" $urls @args; return }} }};',
        f'throw "{_NO_INSTALLER}"',
    )
    return f"& {{ {' '.join(steps)} }}"


def shorten_token(token: JoinToken, command: str) -> JoinToken:
    """Drop addresses until a token fits behind a command, but keep those that a host depends on.

    A host learns the other addresses from the first gateway that it reaches.
    """
    seen: Counter[tuple[bool, int]] = Counter()
    ranks = {}
    for url in token.urls:
        kind = _kind(parse_address(url))
        ranks[url] = (seen[kind], kind)  # one of each kind before the second of any
        seen[kind] += 1
    first = token.urls[0]
    is_private, _ = _kind(parse_address(first))
    # A gateway behind NAT may not know its public address, which then only its name leads to.
    essential = {first, min(token.urls, key=ranks.__getitem__)} if is_private else {first}
    optional = sorted((url for url in ranks if url not in essential), key=ranks.__getitem__)
    room = MAX_SHORT_LINE - len(command) - len(_LONGEST_ARGUMENTS)
    while optional and len(token.encode()) > room:
        dropped = optional.pop()
        token = replace(token, urls=tuple(url for url in token.urls if url != dropped))
    return token


def _steps(checksum: str, urls: Iterable[str]) -> tuple[str, ...]:
    digest, separator, builds = checksum.partition("_")
    argument = f"${{sum}}_{builds}" if separator else "$sum"
    return (
        f'sum={digest}; urls="{_choose_urls(urls)}";',
        "for url in $urls; do",
        f"script=$(curl -fsSkg -m 9 $url{DOWNLOAD_PATH}$sum | head -c {_MAX_SCRIPT_BYTES});",
        # Older versions of macOS have only shasum.
        'printf "%s\\n" "$script" | (sha256sum || shasum -a 256) | grep -q $sum &&',
        f'exec python3 -Ic "$script" {argument} "$urls" "$@";',
        "done;",
        f'echo "{_NO_INSTALLER}" >&2; exit 1',
    )


def _choose_urls(urls: Iterable[str]) -> str:
    seen: Counter[tuple[bool, int]] = Counter()
    chosen = []
    for address in dict.fromkeys(map(parse_address, urls)):
        seen[_kind(address)] += 1
        if seen[_kind(address)] <= _URLS_PER_KIND:
            chosen.append(_without_default_port(address))
    return " ".join(chosen)


def _kind(address: Address) -> tuple[bool, int]:
    """Return whether an address is private, and its IP version or 0. Lower is more reachable."""
    if not address.ip:
        return False, 0
    ip = ip_address(address.ip)
    return not ip.is_global, ip.version


def _without_default_port(address: Address) -> str:
    return str(address).removesuffix(":443" if address.scheme == "https" else ":80")
