"""A TLS endpoint that lets tests combine, delay and forge records."""

import hmac
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

_HANDSHAKE = b"\x16"
_CIPHER = "ECDHE-ECDSA-AES256-GCM-SHA384"


class TlsRecords:
    """A socket-like TLS endpoint with a completed handshake. It is a server if `name` is None."""

    def __init__(
        self, sock: socket.socket, context: ssl.SSLContext, name: str | None = None
    ) -> None:
        self.plain = sock
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._incoming, self._outgoing, name is None, name)
        self._hellos = [b"", b""]
        self._sealed = 0
        self._retry_with_io(self.tls.do_handshake)
        sock.sendall(self._outgoing.read())

    def __getattr__(self, name: str) -> Any:
        return getattr(self.plain, name)

    def _retry_with_io[T](self, step: Callable[[], T]) -> T:
        while True:
            with suppress(ssl.SSLWantReadError):
                return step()
            if sent := self._outgoing.read():
                self.plain.sendall(sent)
            received = self.plain.recv(1 << 18)
            if not received:
                raise EOFError
            self._hellos = [self._hellos[0] or sent, self._hellos[1] or received]
            self._incoming.write(received)

    def recv(self, size: int) -> bytes:
        """Return data, or b"" after close_notify. Raises EOFError if the peer closes without it."""
        try:
            return self._retry_with_io(lambda: self.tls.read(size))
        except ssl.SSLZeroReturnError:
            return b""

    def sendall(self, data: bytes) -> None:
        self.plain.sendall(self.seal(data))

    def seal(self, data: bytes) -> bytes:
        """Encrypt data and return the records without sending them."""
        self.tls.write(data)
        self._sealed += -(-len(data) // 16_384)
        return self._outgoing.read()

    def close_notify(self) -> bytes:
        """Return the close_notify record."""
        with suppress(ssl.SSLWantReadError):
            self.tls.unwrap()
        return self._outgoing.read()

    def forge(self, message: bytes, count: int = 1) -> bytes:
        """Return records with a handshake message that Python's `ssl` would never send.

        The context must be prepared with `enable_forging`. `seal` cannot be used afterward.
        """
        log = Path(self.tls.context.keylog_filename).read_text().splitlines()
        secrets = {line.split()[0]: bytes.fromhex(line.split()[2]) for line in log[1:]}
        first, self._sealed = self._sealed, self._sealed + count
        if self.tls.version() == "TLSv1.3":
            role = "SERVER" if self.tls.server_side else "CLIENT"
            secret = secrets[f"{role}_TRAFFIC_SECRET_0"]
            return b"".join(_record_13(secret, n, message) for n in range(first, self._sealed))
        own_random, peer_random = (hello[11:43] for hello in self._hellos)
        if self.tls.server_side:
            block = _key_block(secrets["CLIENT_RANDOM"], own_random + peer_random)
            keys = block[32:64], block[68:72]
        else:
            block = _key_block(secrets["CLIENT_RANDOM"], peer_random + own_random)
            keys = block[:32], block[64:68]
        # The Finished message was the first encrypted record.
        return b"".join(_record_12(*keys, n + 1, message) for n in range(first, self._sealed))


def enable_forging(context: ssl.SSLContext, folder: Path) -> ssl.SSLContext:
    """Prepare a context for `TlsRecords.forge`."""
    context.keylog_filename = str(folder / "keys.log")
    context.set_ciphers(_CIPHER)
    if context.protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    return context


def _record_13(secret: bytes, number: int, message: bytes) -> bytes:
    """RFC 8446 5.2 and 7.3."""

    def expand(label: bytes, size: int) -> bytes:
        info = b"\0%c%ctls13 %b\0\1" % (size, 6 + len(label), label)
        return hmac.digest(secret, info, "sha384")[:size]

    head = b"\x17\x03\x03" + (len(message) + 17).to_bytes(2)
    nonce = (int.from_bytes(expand(b"iv", 12)) ^ number).to_bytes(12)
    return head + AESGCM(expand(b"key", 32)).encrypt(nonce, message + _HANDSHAKE, head)


def _key_block(master: bytes, randoms: bytes) -> bytes:
    """RFC 5246 5 and 6.3."""
    chain = seed = b"key expansion" + randoms
    block = b""
    for _ in range(2):
        chain = hmac.digest(master, chain, "sha384")
        block += hmac.digest(master, chain + seed, "sha384")
    return block


def _record_12(key: bytes, salt: bytes, number: int, message: bytes) -> bytes:
    """RFC 5288 3."""
    start, nonce = _HANDSHAKE + b"\x03\x03", number.to_bytes(8)
    associated_data = nonce + start + len(message).to_bytes(2)
    body = nonce + AESGCM(key).encrypt(salt + nonce, message, associated_data)
    return start + len(body).to_bytes(2) + body
