"""Limits on TLS messages that a client sends after the handshake."""

import _ssl
import ctypes
import socket
from pathlib import Path

from tests.support.clients.tls import write_certificate
from tests.support.gateways.gateway import Cluster
from tests.support.processes.servers import WAIT_TIMEOUT, free_port

_KEY_UPDATE_REQUESTED = 1
_KEY_UPDATE_COUNT = 5_000


def test_key_updates_are_limited(cluster: Cluster, tmp_path: Path) -> None:
    """A client that requests thousands of key updates is disconnected, because it would delay
    other clients.

    Python's `ssl` module cannot request a key update, so the test calls OpenSSL directly.
    """
    port = free_port()
    certs = {"files": [write_certificate(tmp_path)]}
    long_timeouts = {"request_headers": 600.0, "keepalive": 600.0}
    gateway = cluster.gateway(
        {"listen": {"https": [f"127.0.0.1:{port}"]}, "certs": certs, "timeouts": long_timeouts}
    )
    library = ctypes.CDLL(_ssl.__file__)
    for name in ("TLS_client_method", "SSL_CTX_new", "SSL_new"):
        getattr(library, name).restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.SSL_CTX_new(ctypes.c_void_p(library.TLS_client_method())))
    tls = ctypes.c_void_p(library.SSL_new(context))
    try:
        with socket.create_connection(("127.0.0.1", port)) as client:
            library.SSL_set_fd(tls, client.fileno())
            assert library.SSL_connect(tls) == 1
            for _ in range(_KEY_UPDATE_COUNT):
                library.SSL_key_update(tls, _KEY_UPDATE_REQUESTED)
                if library.SSL_do_handshake(tls) != 1:
                    break
            client.settimeout(WAIT_TIMEOUT)
            assert _is_disconnected(client)
    finally:
        library.SSL_free(tls)
        library.SSL_CTX_free(context)
        gateway.stop()


def _is_disconnected(client: socket.socket) -> bool:
    try:
        while client.recv(1 << 16):
            pass
    except ConnectionError:
        return True
    except TimeoutError:
        return False
    return True
