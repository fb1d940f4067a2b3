"""Client-facing TLS contexts, created on first use.

Each context takes 24 KiB and a millisecond to create. Creating them lazily keeps startup fast even
with 10,000 certificates.
"""

import ctypes
import os
import ssl
import sys
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from smartgw.transport.downstream.certificate_budget import MIN_CACHED
from smartgw.transport.downstream.client_hello import read_hello
from smartgw_certs.selection import Certificate, CertificateIndex, choose
from smartgw_hosts.key_exchange import CHEAP_GROUPS

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
"""Python builds that target old systems, such as conda's, lack `os.memfd_create`."""
_MFD_CLOEXEC: Final = 1
MAX_SESSIONS: Final = 64
"""How many sessions OpenSSL may cache. Each takes 1.1 KB."""
_CIPHERS: Final = (
    "ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256:"
    "ECDHE-ECDSA-AES256-GCM-SHA384:ECDHE-RSA-AES256-GCM-SHA384:"
    "ECDHE-ECDSA-CHACHA20-POLY1305:ECDHE-RSA-CHACHA20-POLY1305"
)
"""The TLS 1.2 ciphers of Mozilla's intermediate profile, all with forward secrecy."""
_TEMPORARY: Final = Certificate(frozenset(), 0.0, 0.0)
"""Describes the placeholder during an order. It covers no hostname, so no app is served with it."""

type Lookup = Callable[[str], Iterable[Certificate]]


class ServerTls(ssl.SSLObject):
    """The TLS state of one client.

    Attributes:
        certificate: the certificate that the client got, None before the ClientHello.
        server_name: the name in the ClientHello, in lower case. Empty without one.
        unrecognized: no certificate matches the name in the ClientHello.
        initial_context: keeps a replaced context alive, because OpenSSL may still call its
            `sni_callback` through a borrowed reference.
    """

    certificate: Certificate | None = None
    server_name = b""
    unrecognized = False
    initial_context: ssl.SSLContext | None = None


class ServerCertificates:
    """Selects a certificate by SNI. Certificate changes do not affect open connections.

    `is_served` returns whether this gateway serves a lowercase hostname.
    """

    def __init__(
        self,
        base_domain: str,
        is_served: Callable[[str], bool],
        protocols: Sequence[str],
        index: CertificateIndex | None = None,
    ) -> None:
        self.base_domain = base_domain
        self.from_files: Sequence[Certificate] = ()
        """The certificates from the operator's files. The sequence is replaced, never mutated."""
        self.on_change: list[Callable[[str], None]] = []
        """Callbacks that get each name of a changed certificate, or "*" after `set_lookup`."""
        self._capacity = MIN_CACHED
        self._placeholder: ssl.SSLContext | None = None
        self._placeholder_without_sni = False
        self._ordered_names: frozenset[str] = frozenset()
        self._is_served = is_served
        self._protocols = list(protocols)
        self._index = index or CertificateIndex()
        self._peek: Lookup = lambda _: ()
        self._contexts: OrderedDict[Certificate, ssl.SSLContext] = OrderedDict()
        self._stateless_context = self._initial_context()
        self._session_context = self._initial_context()
        self._session_clients = 0

    def replace(self, removed: Iterable[Certificate], added: Iterable[Certificate]) -> None:
        """Remove and add certificates. The cost does not depend on the total number."""
        for certificate in removed:
            self._index.remove(certificate)
            self._notify(certificate)
            self.drop_contexts(certificate)
        for certificate in added:
            self._index.add(certificate)
            self._notify(certificate)

    def drop_contexts(self, certificate: Certificate) -> None:
        """Release the context of a certificate that new clients no longer get."""
        self._contexts.pop(certificate, None)

    @property
    def cached(self) -> int:
        """The number of contexts in memory."""
        return len(self._contexts)

    def resize(self, capacity: int) -> None:
        """Set how many contexts stay in memory, and drop the least recently used ones."""
        self._capacity = capacity
        while len(self._contexts) > capacity:
            self._contexts.popitem(last=False)

    def _notify(self, certificate: Certificate) -> None:
        for listener in self.on_change:
            for name in certificate.names:
                listener(name)

    def set_placeholder(self, pem: bytes, *, without_sni: bool) -> None:
        """Set the certificate of last resort, and whether clients without SNI may get it."""
        self._placeholder_without_sni = without_sni
        self._placeholder = self._context()
        load_pem(self._placeholder, pem)

    def set_ordered_names(self, names: Iterable[str]) -> None:
        """Present the placeholder for these hostnames until their first certificates arrive.

        A CDN that redirects to HTTPS forwards the CA's challenge over TLS.
        """
        self._ordered_names = frozenset(names)

    def set_lookup(self, find: Lookup, peek: Lookup) -> None:
        """Also use the certificates that `find` returns for a hostname.

        `peek` returns the same certificates, but they need not have a key, and are not cached.
        """
        self._index.find_more = find
        self._peek = peek
        for listener in self.on_change:
            listener("*")

    def has_valid(self, hostname: str) -> bool:
        """Return whether a hostname has a certificate that clients accept now."""
        return self.find_valid(hostname) is not None

    def find_any(self, hostname: str) -> Certificate | None:
        """Return the certificate that clients get for a hostname, even if it has expired.

        This is for describing the certificate, which may lack its key.
        """
        return self._index.best_with(self._peek(hostname), hostname, time.time())

    def find_valid(self, hostname: str) -> Certificate | None:
        """Return the currently valid certificate for a hostname, or None."""
        now = time.time()
        found = self._index.best(hostname, now)
        return found if found is not None and found.not_before <= now <= found.not_after else None

    def accept(self, hello: bytes, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> ServerTls:
        """Return the TLS state for a new client, given the first bytes that it sent."""
        name, is_stateless = read_hello(hello)
        if not is_stateless:
            context = self._next_session_context()
            tls = context.wrap_bio(incoming, outgoing, server_side=True)
            assert isinstance(tls, ServerTls)
            tls.initial_context = context
            return tls
        # Selecting the context up front is cheaper than switching during the handshake.
        found = self._find(name.decode()) if name.isascii() and name else None
        context = self._stateless_context if found is None else found[1]
        tls = context.wrap_bio(incoming, outgoing, server_side=True)
        assert isinstance(tls, ServerTls)
        if found is not None:
            tls.certificate = found[0]
            tls.server_name = name.lower()
        return tls

    def _next_session_context(self) -> ssl.SSLContext:
        """Return the initial context for a client whose session OpenSSL may cache.

        OpenSSL keeps up to 20,480 sessions in the context in which a handshake began, and Python
        can neither limit nor clear them. These clients therefore share a context that is replaced
        regularly. The other contexts, and with them the keys of session tickets, are unaffected.
        """
        if self._session_clients >= MAX_SESSIONS:
            self._session_context = self._initial_context()
            self._session_clients = 0
        self._session_clients += 1
        return self._session_context

    def _choose(self, tls: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> int | None:
        """Choose the context for a server name. See `ssl.SSLContext.sni_callback`."""
        assert isinstance(tls, ServerTls)
        found = self._find(name)
        if found is None and self._placeholder is not None:
            if name is None and self._placeholder_without_sni:
                tls.context = self._placeholder
                return None
            if name is not None and name.lower() in self._ordered_names:
                found = _TEMPORARY, self._placeholder
        if found is None:
            tls.unrecognized = True
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        tls.certificate = found[0]
        tls.context = found[1]
        tls.server_name = (name or "").lower().encode(errors="replace")
        return None

    def _find(self, name: str | None) -> tuple[Certificate, ssl.SSLContext] | None:
        """Return the certificate for a server name, and its context."""
        now = time.time()
        while found := choose(self._index, name, self.base_domain, self._is_served, now):
            context = self._context_for(found)
            if context is not None:
                return found, context
            self._index.remove(found)
        return None

    def _context_for(self, certificate: Certificate) -> ssl.SSLContext | None:
        """Return the context for a certificate, or None if the certificate is invalid."""
        context = self._contexts.get(certificate)
        if context is None:
            loaded = certificate if certificate.load is None else certificate.load()
            if loaded is None:
                return None
            if len(self._contexts) >= self._capacity:
                self._contexts.popitem(last=False)
            context = self._contexts[certificate] = self._context()
            load_pem(context, loaded.chain + loaded.key)
        else:
            self._contexts.move_to_end(certificate)
        return context

    def _initial_context(self) -> ssl.SSLContext:
        """Return a context to use until the server name is known."""
        context = self._context()
        context.sni_callback = self._choose
        return context

    def _context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.sslobject_class = ServerTls
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(_CIPHERS)
        context.set_alpn_protocols(self._protocols)
        # All these ciphers are strong, and the client knows which is fastest on its hardware.
        context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
        context.options |= ssl.OP_NO_RENEGOTIATION
        # With ECDSA, a session ticket costs more than the handshake that it saves.
        context.num_tickets = 0
        context.set_groups(CHEAP_GROUPS)
        return context


def silence_invalid_names() -> None:
    """Suppress the traceback that `ssl` prints for each SNI name with non-ASCII characters.

    The client still receives a TLS alert.
    """

    def hook(unraisable: sys.UnraisableHookArgs) -> None:
        if not isinstance(unraisable.exc_value, UnicodeDecodeError):
            sys.__unraisablehook__(unraisable)

    sys.unraisablehook = hook


def load_pem(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a PEM certificate and its key from memory into a context."""
    # OpenSSL loads only from files. An in-memory file never touches the disk, and is freed on
    # close.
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
