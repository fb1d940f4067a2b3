"""The certificates for clients, as TLS contexts that are created on first use.

A context takes 20 KiB and a millisecond, so 10,000 certificates do not slow down the start.
"""

import ctypes
import os
import ssl
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from smartgw.transport.downstream.key_exchange import GROUPS, read_hello, restrict
from smartgw_certs.choice import Certificate, CertificateIndex, choose

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
"""Pythons that are built for old systems too, such as conda's, lack `os.memfd_create`."""
_MFD_CLOEXEC: Final = 1
_MAX_CONTEXTS: Final = 1_000
_CIPHERS: Final = (
    "ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256:"
    "ECDHE-ECDSA-AES256-GCM-SHA384:ECDHE-RSA-AES256-GCM-SHA384:"
    "ECDHE-ECDSA-CHACHA20-POLY1305:ECDHE-RSA-CHACHA20-POLY1305"
)
"""The TLS 1.2 ciphers of Mozilla's intermediate profile, all with forward secrecy."""


class ServerTls(ssl.SSLObject):
    """The TLS state of one client.

    Attributes:
        certificate: the certificate that the client got, None before the ClientHello.
        server_name: the name in the ClientHello, in lower case. Empty without one.
        unrecognized: no certificate matches the name in the ClientHello.
    """

    certificate: Certificate | None = None
    server_name = b""
    unrecognized = False


class ServerCertificates:
    """Chooses a certificate by SNI. Open connections keep theirs when it changes.

    `is_served` returns whether this gateway serves a lower-case hostname.
    """

    def __init__(
        self, base_domain: str, is_served: Callable[[str], bool], protocols: Sequence[str]
    ) -> None:
        self.base_domain = base_domain
        self.from_files: Sequence[Certificate] = ()
        """The operator's certificates. A change replaces the sequence."""
        self._is_served = is_served
        self._protocols = list(protocols)
        self._index = CertificateIndex()
        self._contexts: OrderedDict[tuple[Certificate, int], ssl.SSLContext] = OrderedDict()
        self._first = {group: self._first_context(group) for group in GROUPS}

    def replace(self, gone: Iterable[Certificate], come: Iterable[Certificate]) -> None:
        """Remove and add certificates. The cost does not depend on the number of the others."""
        for certificate in gone:
            self._index.remove(certificate)
            for group in GROUPS:
                self._contexts.pop((certificate, group), None)
        for certificate in come:
            self._index.add(certificate)

    def search(self, find: Callable[[str], Iterable[Certificate]]) -> None:
        """Use the certificates that `find` returns for a hostname, too."""
        self._index.find_more = find

    def has_valid(self, hostname: str) -> bool:
        """Return whether a hostname has a certificate that clients accept now."""
        return self.valid(hostname) is not None

    def valid(self, hostname: str) -> Certificate | None:
        """Return that certificate, or None."""
        now = time.time()
        found = self._index.best(hostname, now)
        return found if found is not None and found.not_before <= now <= found.not_after else None

    def accept(self, hello: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> ServerTls:
        """Return the TLS state for a new client. `hello`: the first data that it sent."""
        group, name = read_hello(hello)
        # To know the context at once costs less than to change it during the handshake.
        found = self._find(name.decode(), group) if name.isascii() and name else None
        context = self._first[group] if found is None else found[1]
        tls = context.wrap_bio(incoming, outgoing, server_side=True)
        assert isinstance(tls, ServerTls)
        if found is not None:
            tls.certificate = found[0]
            tls.server_name = name.lower()
        return tls

    def _choose(self, tls: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> int | None:
        """Choose the context for a server name. See `ssl.SSLContext.sni_callback`."""
        assert isinstance(tls, ServerTls)
        # The group of the first context stays in force.
        found = self._find(name, next(iter(GROUPS)))
        if found is None:
            tls.unrecognized = True
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        tls.certificate, tls.context = found
        tls.server_name = (name or "").lower().encode(errors="replace")
        return None

    def _find(self, name: str | None, group: int) -> tuple[Certificate, ssl.SSLContext] | None:
        """Return the certificate for a server name, and its context for clients with this group."""
        now = time.time()
        while found := choose(self._index, name, self.base_domain, self._is_served, now):
            context = self._context_of(found, group)
            if context is not None:
                return found, context
            self._index.remove(found)
        return None

    def _context_of(self, certificate: Certificate, group: int) -> ssl.SSLContext | None:
        """Return the context of a certificate, None if that proves to be invalid."""
        context = self._contexts.get((certificate, group))
        if context is None:
            whole = certificate if certificate.wake is None else certificate.wake()
            if whole is None:
                return None
            if len(self._contexts) >= _MAX_CONTEXTS:
                self._contexts.popitem(last=False)
            context = self._contexts[certificate, group] = self._context(group)
            load(context, whole.chain + whole.key)
        else:
            self._contexts.move_to_end((certificate, group))
        return context

    def _first_context(self, group: int) -> ssl.SSLContext:
        """Return the context for clients that use this group, and whose server name is unknown."""
        context = self._context(group)
        context.sni_callback = self._choose
        return context

    def _context(self, group: int) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.sslobject_class = ServerTls
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(_CIPHERS)
        context.set_alpn_protocols(self._protocols)
        # All of them are good, and the client knows which it is fast at.
        context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
        context.options |= ssl.OP_NO_RENEGOTIATION
        # With ECDSA a ticket costs more than the handshake that it saves.
        context.num_tickets = 0
        restrict(context, group)
        return context


def load(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a PEM certificate and its key from memory into a context."""
    # Only a file is taken; one without a name is on no disk and ends with this function.
    descriptor = _LIBC.memfd_create(b"smartgw-tls", _MFD_CLOEXEC)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    try:
        with open(descriptor, "wb", closefd=False) as file:
            file.write(pem)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
