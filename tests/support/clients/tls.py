"""A test CA, certificates and TLS clients for black-box tests."""

import os
import socket
import ssl
import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from smartgw_certs.local import LocalCa, new_local_ca
from tests.support.clients.raw_http import Downstream, RawResponse
from tests.support.gateways.gateway import BASE_DOMAIN, BROWSER_DOMAIN, Config, Gateway
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

WILDCARDS = (BASE_DOMAIN, f"*.{BASE_DOMAIN}", BROWSER_DOMAIN, f"*.{BROWSER_DOMAIN}")


@cache
def shared_ca() -> LocalCa:
    """Return a CA that can issue certificates for any name under `test`."""
    return new_local_ca("smartgw tests", "test", time.time())


def write_certificate(
    folder: Path, name: str = "site", names: Sequence[str] = WILDCARDS[:2], now: float = 0
) -> dict[str, str]:
    """Write a certificate and its key, and return an entry for `certs.files`."""
    chain, key = shared_ca().sign(names, now or time.time())
    paths = {"certificate": folder / f"{name}.pem", "key": folder / f"{name}.key"}
    for kind, content in (("key", key), ("certificate", chain)):
        temp_file = paths[kind].with_suffix(".new")
        temp_file.touch(mode=0o600)
        temp_file.write_bytes(content)
        os.replace(temp_file, paths[kind])
    return {kind: str(path) for kind, path in paths.items()}


def https_settings(folder: Path, **certs: object) -> tuple[int, Config]:
    """Return a port, and the settings that make a gateway serve HTTPS on it as well as HTTP."""
    port = free_port()
    certs = {"files": [write_certificate(folder)], "redirect": False, **certs}
    return port, {"listen": {"https": [f"127.0.0.1:{port}"]}, "certs": certs}


def client_context(*protocols: str) -> ssl.SSLContext:
    """Return a client context that trusts only the test CA."""
    context = ssl.create_default_context(cadata=shared_ca().root.decode())
    if protocols:
        context.set_alpn_protocols(list(protocols))
    return context


class TlsDownstream(Downstream):
    """A TLS client connection. `name` is the SNI hostname, or "" to send none."""

    socket: ssl.SSLSocket

    def __init__(
        self,
        address: tuple[str, int],
        name: str = f"x.{BASE_DOMAIN}",
        *,
        context: ssl.SSLContext | None = None,
        preamble: bytes = b"",
        source: str = "",
        timeout: float = WAIT_TIMEOUT,
        receive_buffer: int | None = None,
    ) -> None:
        super().__init__(address, timeout=timeout, receive_buffer=receive_buffer, source=source)
        context = context or client_context()
        context.check_hostname = bool(name) and context.check_hostname
        try:
            self.socket.sendall(preamble)
            self.socket = context.wrap_socket(
                self.socket, server_hostname=name or None, suppress_ragged_eofs=False
            )
        except BaseException:
            self.socket.close()
            raise

    def half_close(self) -> None:
        """Send FIN without close_notify, as many clients do, and keep reading."""
        # SSLSocket.shutdown would treat all later data as plaintext.
        socket.socket.shutdown(self.socket, socket.SHUT_WR)

    def receive(self) -> bool:
        try:
            return super().receive()
        except ssl.SSLEOFError:
            self.ended = "reset"
            return False


def https_get(
    gateway: Gateway, port: int, hostname: str, target: str = "/", *headers: str
) -> RawResponse:
    """Send a GET request over TLS."""
    with TlsDownstream(("127.0.0.1", port), hostname) as client:
        lines = [f"GET {target} HTTP/1.1", f"Host: {hostname}", *headers, "", ""]
        client.send("\r\n".join(lines).encode())
        return client.read_response()
