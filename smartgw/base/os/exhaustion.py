"""Detects connection errors caused by running out of local ports or file descriptors."""

import errno
import socket

_TEXTS = {
    errno.EADDRNOTAVAIL: "no local port is free, see net.ipv4.ip_local_port_range",
    errno.EMFILE: "no file descriptor is free, see `ulimit -n`",
    errno.ENFILE: "no file descriptor is free, see fs.file-max",
    errno.ENOBUFS: "the kernel has no memory for another socket",
    errno.ENOMEM: "the kernel has no memory for another socket",
}


def exhausted(error: OSError, ip: str = "") -> str:
    """Describe the exhausted resource that caused a connection error, or return "" if none did.

    `ip` is the destination address. Linux also reports EADDRNOTAVAIL when it has no source address,
    for example without IPv6. A UDP socket distinguishes the two cases, because it needs no TCP
    port.
    """
    text = _TEXTS.get(error.errno or 0, "")
    if text and ip and error.errno == errno.EADDRNOTAVAIL:
        family = socket.AF_INET6 if ":" in ip else socket.AF_INET
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((ip, 9))
        except OSError as probe_error:
            return "" if probe_error.errno == errno.EADDRNOTAVAIL else text
    return text
