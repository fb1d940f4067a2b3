"""Reports a production gateway that runs without compiled code."""

from collections.abc import Iterator
from ipaddress import ip_address

from smartgw.control.health.problems import NOT_COMPILED
from smartgw.settings.sections.listen import ListenConfig
from smartgw.settings.values import split_host_port
from smartgw.telemetry.problem import Finding


def compilation_findings(
    listen: ListenConfig,
    *,
    compiled: bool,
    disabled: bool,
    checkout: bool,
    has_memory: bool,
    platform: str,
) -> Iterator[Finding]:
    """Yield a finding if the gateway is not compiled, unless it is only used for development.

    A source checkout that only local clients can reach counts as development.

    Args:
        compiled: Whether the gateway uses compiled modules.
        disabled: Whether the environment turns compiled modules off.
        checkout: Whether the gateway runs from a source checkout.
        has_memory: Whether the machine has enough memory for the build.
        platform: The value of `sys.platform`. Only Linux is supported in production.
    """
    if compiled or not has_memory or platform != "linux":
        return
    addresses = (*listen.http, *listen.https, *listen.edge, *listen.private)
    if checkout and all(map(_is_loopback, addresses)):
        return
    if disabled:
        fix = "Remove SMARTGW_NATIVE=off from the gateway's environment"
    else:
        fix = (
            "If no background build is running, install gcc and python3-dev (in a manual setup, "
            "also run `smartgw compile`)"
        )
    yield Finding(NOT_COMPILED, {"fix": fix})


def _is_loopback(address: str) -> bool:
    host, _ = split_host_port(address)
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
