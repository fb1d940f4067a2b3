"""Chooses the addresses on which a machine's DNS server listens.

Unlike HTTP, DNS cannot listen on all interfaces, because resolvers such as systemd-resolved and
libvirt's dnsmasq have port 53 on some of them.
"""

from ipaddress import ip_address

from smartgw.base.os.network import default_address, default_ipv6_address, has_address
from smartgw.features.gateways.addresses import is_name
from smartgw.features.gateways.records import Machine
from smartgw.machine.supervisor.plan import MachinePlan


def dns_listen_ips(machine: Machine | MachinePlan) -> tuple[str, ...]:
    """Return the local IP addresses at which queries for a machine arrive, if its DNS port is on.

    Addresses that no interface has right now are left out, because the gateway would not start.
    """
    if machine.ports.dns is None:
        return ()
    public = machine.public_address
    if not is_name(public) and ip_address(public).is_loopback:
        return (public,)
    candidates: list[str | None] = [public, machine.public_ipv6, machine.address]
    if is_name(public) or (public != machine.address and not has_address(public)):
        # A NAT or a container's published port leads here, even if `address` is on a VPN.
        candidates.append(default_ipv6_address() if ":" in public else default_address())
    return tuple(
        ip for ip in dict.fromkeys(candidates) if ip and not is_name(ip) and has_address(ip)
    )
