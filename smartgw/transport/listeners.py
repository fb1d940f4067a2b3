"""Acquires listening sockets by socket activation, handover or binding."""

import contextlib
import errno
import socket
from collections.abc import Iterable, MutableMapping, Sequence
from dataclasses import dataclass

from smartgw.settings.gateway import Settings
from smartgw.settings.values import split_host_port
from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.system import limit_unsent
lazy from smartgw_dns.server import bind

_FIRST_FD = 3  # SD_LISTEN_FDS_START
HTTP, HTTPS, PEERS, EDGE = "http", "https", "peers", "edge"
PRIVATE, INTERNAL = "private", "internal"
POOL = "pool"
DNS_UDP, DNS_TCP = "dns-udp", "dns-tcp"

UNSENT_BYTES = 131_072
"""The maximum number of unsent response bytes that the kernel buffers per connection."""


class SocketActivationError(OSError):
    """The service manager passed a socket that cannot be used."""


@dataclass(frozen=True, slots=True)
class ListeningSocket:
    """A bound socket. `name` identifies its purpose, and `address` is the configured address."""

    name: str
    address: str
    socket: socket.socket

    @property
    def port(self) -> int:
        """The port of `address`."""
        return int(self.address.rpartition(":")[2])

    def close(self) -> None:
        """Close the socket in this process. Other processes can still use it."""
        self.socket.close()


@dataclass(frozen=True, slots=True)
class Listeners:
    """All of a gateway's listening sockets. `dns` has a UDP and a TCP socket per address."""

    http: tuple[ListeningSocket, ...]
    https: tuple[ListeningSocket, ...]
    peers: tuple[ListeningSocket, ...]
    internal: ListeningSocket
    dns: tuple[ListeningSocket, ...] = ()
    edge: tuple[ListeningSocket, ...] = ()
    private: tuple[ListeningSocket, ...] = ()
    pool: tuple[ListeningSocket, ...] = ()

    @property
    def all(self) -> tuple[ListeningSocket, ...]:
        return (*self.public, self.internal, *self.dns)

    @property
    def public(self) -> tuple[ListeningSocket, ...]:
        """The sockets for clients and for peers."""
        return (*self.http, *self.https, *self.peers, *self.edge, *self.private, *self.pool)

    @property
    def pool_ports(self) -> list[int]:
        """The sorted ports that can be assigned to named listeners."""
        return sorted({listener.port for listener in self.pool})

    def close(self) -> None:
        """Close the sockets in this process. Other processes can still use them."""
        for listener in self.all:
            listener.close()


def activated_sockets(env: MutableMapping[str, str], pid: int) -> list[ListeningSocket]:
    """Return the sockets from systemd (sd_listen_fds(3)), and remove their environment variables.

    Sockets are named `internal`, `peers`, `edge`, `private`, `pool`, `https` or `http`
    (FileDescriptorName=). Any other name means http.

    Raises:
        SocketActivationError: a socket is not a listening TCP socket.
    """
    names = env.pop("LISTEN_FDNAMES", "").split(":")
    count, owner = env.pop("LISTEN_FDS", ""), env.pop("LISTEN_PID", "")
    if owner != str(pid) or not count.isdigit():
        return []
    sockets: list[ListeningSocket] = []
    for index in range(int(count)):
        sock = socket.socket(fileno=_FIRST_FD + index)
        sock.set_inheritable(False)
        inet = sock.family in (socket.AF_INET, socket.AF_INET6)
        if not inet or sock.type != socket.SOCK_STREAM:
            raise SocketActivationError(
                0, f"file descriptor {_FIRST_FD + index} is not a TCP socket"
            )
        sock.setblocking(False)
        name = names[index] if index < len(names) else HTTP
        name = name if name in (INTERNAL, PEERS, EDGE, PRIVATE, POOL, HTTPS) else HTTP
        sockets.append(ListeningSocket(name, address_of(sock), sock))
    return sockets


def acquire(
    settings: Settings,
    activated: Sequence[ListeningSocket],
    inherited: Sequence[ListeningSocket],
    *,
    dns_addresses: Sequence[str] = (),
) -> Listeners:
    """Return the sockets to listen on, and close inherited sockets that are no longer needed.

    Sockets from the service manager replace all configured addresses of the same listener. Sockets
    from the previous process are reused if their address is still configured. The remaining
    addresses are bound.

    Raises:
        OSError: An address cannot be bound.
    """
    configured = {
        HTTP: settings.listen.http,
        HTTPS: settings.listen.https,
        PEERS: () if settings.listen.peers is None else (settings.listen.peers,),
        EDGE: settings.listen.edge,
        PRIVATE: settings.listen.private,
        POOL: settings.listen.pool_addresses,
        INTERNAL: (settings.listen.internal,),
    }
    unused = {(listener.name, listener.address): listener for listener in inherited}
    by_name: dict[str, list[ListeningSocket]] = {name: [] for name in configured}
    dns: list[ListeningSocket] = []
    for listener in activated:
        by_name[listener.name].append(listener)
    try:
        for name, addresses in configured.items():
            if not by_name[name]:
                for address in addresses:
                    by_name[name].append(_reuse_or_bind(unused, name, address))
        for address in dns_addresses:
            dns += _reuse_or_bind_dns(unused, address)
    except OSError:
        for listeners in (*by_name.values(), dns):
            for listener in listeners:
                listener.close()
        raise
    finally:
        for listener in unused.values():
            listener.close()
    http, https, peers, edge, private = (
        tuple(by_name[name]) for name in (HTTP, HTTPS, PEERS, EDGE, PRIVATE)
    )
    acquired = Listeners(
        http,
        https,
        peers,
        internal=by_name[INTERNAL][0],
        dns=tuple(dns),
        edge=edge,
        private=private,
        pool=tuple(by_name[POOL]),
    )
    for listener in acquired.public:
        # Accepted connections inherit this option. Without it, the kernel buffers megabytes for a
        # client that does not read, which causes long loop iterations.
        limit_unsent(listener.socket, UNSENT_BYTES)
    return acquired


def refuse_clients(listeners: Iterable[ListeningSocket]) -> None:
    """Make the kernel refuse new connections in all processes, until `listen` is called (Linux).

    The sockets stay bound, so that no other program can use their addresses.
    """
    for listener in listeners:
        with contextlib.suppress(OSError):
            # Shutting down a socket that is not listening cannot be undone: connections accepted
            # later would appear to be closed by the client.
            if listener.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                listener.socket.shutdown(socket.SHUT_RD)


def address_of(sock: socket.socket) -> str:
    """Return `host:port`, with brackets for IPv6."""
    return format_authority(*sock.getsockname()[:2])


def _reuse_or_bind(
    unused: dict[tuple[str, str], ListeningSocket], name: str, address: str
) -> ListeningSocket:
    if (name, address) in unused:
        return unused.pop((name, address))
    return _bind(name, address)


def _reuse_or_bind_dns(
    unused: dict[tuple[str, str], ListeningSocket], address: str
) -> list[ListeningSocket]:
    names = (DNS_UDP, DNS_TCP)
    if all((name, address) in unused for name in names):
        return [unused.pop((name, address)) for name in names]
    try:
        pair = bind(*split_host_port(address))
    except OSError as error:
        raise _bind_error(error, "dns.listen", address) from None
    return [ListeningSocket(name, address, sock) for name, sock in zip(names, pair, strict=True)]


def _bind(name: str, address: str) -> ListeningSocket:
    host, port = split_host_port(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind((host, port))
    except OSError as error:
        sock.close()
        raise _bind_error(error, f"listen.{name}", address) from None
    sock.setblocking(False)
    return ListeningSocket(name, address, sock)


def _bind_error(error: OSError, setting: str, address: str) -> OSError:
    """Return the error for an address that cannot be bound, with the likely fix."""
    host, port = split_host_port(address)
    fix = f"change {setting}"
    if error.errno == errno.EADDRINUSE:
        fix = f"find the program with `sudo ss -atunp sport = :{port}`, and stop it or {fix}"
        if setting == "dns.listen" and host in ("0.0.0.0", "::"):
            fix += (
                "; if it is a local resolver such as systemd-resolved, list this machine's "
                f"specific addresses instead of {host}"
            )
    elif error.errno == errno.EADDRNOTAVAIL:
        fix += " to one of this machine's addresses, which `ip address` lists"
    elif error.errno == errno.EACCES:
        fix = f"give the process CAP_NET_BIND_SERVICE, or {fix} to a port above 1023"
    action = "serve DNS" if setting == "dns.listen" else "listen"
    return OSError(error.errno, f"cannot {action} on {address}: {error.strerror}; {fix}")
