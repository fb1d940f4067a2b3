"""Assesses certificate chains against this machine's trust store."""

import asyncio
import os
import ssl
import time
import warnings
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.x509.verification import Store

from smartgw_certs.checks import PARSE_ERRORS
from smartgw_certs.trust import Trust, assess
from smartgw_hosts.cache import Cache

_REASSESS_SECONDS: Final = 3_600
"""How long a result is used. It changes when an intermediate certificate expires."""
_MAX_BYTES: Final = 4 << 20
_ISSUER_BYTES: Final = 400
_HASHED_NAME: Final = "????????.[0-9]"
"""The names under which OpenSSL looks for a root in a directory."""


class _TrustStore:
    """The system's roots, and the chains that were assessed against them."""

    def __init__(self) -> None:
        self._version: object = None
        self._roots: Store | None = None
        self._results = Cache[tuple[bytes, int], Trust](_MAX_BYTES)

    def trust_of(self, chain: bytes) -> Trust:
        """Return who accepts a PEM chain now."""
        if (version := _version_of_roots()) != self._version:
            self._replace_roots(version, _load_roots())
        now = time.time()
        key = sha256(chain).digest(), int(now // _REASSESS_SECONDS)
        if (trust := self._results.entries.get(key)) is None:
            trust = assess(chain, self._roots, now)
            self._results.put(key, trust, len(trust.warning) + _ISSUER_BYTES * len(trust.issuers))
        return trust

    async def load_roots(self) -> None:
        """Load new roots in a thread, because `trust_of` would stall for 0.1 s."""
        if (version := _version_of_roots()) != self._version:
            self._replace_roots(version, await asyncio.to_thread(_load_roots))

    def _replace_roots(self, version: object, roots: Store | None) -> None:
        self._version = version
        self._roots = roots
        self._results.clear()


def _version_of_roots() -> list[tuple[str | None, int]]:
    paths = ssl.get_default_verify_paths()
    return [_version_of(paths.cafile), _version_of(paths.capath)]


def _version_of(path: str | None) -> tuple[str | None, int]:
    try:
        return path, os.stat(path or "").st_mtime_ns
    except OSError:
        return path, 0


def _load_roots() -> Store | None:
    context = ssl.create_default_context()
    # OpenSSL reads its directory of roots only on demand, and Ubuntu 22.04 has no default file.
    if directory := ssl.get_default_verify_paths().capath:
        for path in Path(directory).glob(_HASHED_NAME):
            with suppress(OSError):
                context.load_verify_locations(path)
    roots = []
    # Some old roots have a serial number that the library objects to.
    with warnings.catch_warnings(action="ignore"):
        for der in context.get_ca_certs(binary_form=True):
            with suppress(*PARSE_ERRORS):
                roots.append(x509.load_der_x509_certificate(der))
    return Store(roots) if roots else None


_STORE: Final = _TrustStore()
trust_of: Final = _STORE.trust_of
load_roots: Final = _STORE.load_roots
