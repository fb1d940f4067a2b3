"""Reads the directory of clusters from a file or over HTTP (contract 4.3)."""

import asyncio
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

import aiohttp

from smartgw.base.http_client import fetch
from smartgw.routing.clusters.view import SourceFault
from smartgw_hosts.file_watch import FileWatch
from smartgw_hosts.ownership.clusters import (
    MAX_BYTES,
    PATH,
    ClusterList,
    ClusterListFault,
    ListRefused,
    age_of,
    parse,
)
from smartgw_hosts.resolver import CachingResolver

TIMEOUT = 2.0
"""Seconds for one validator's whole answer."""


@dataclass(frozen=True, slots=True)
class Found:
    """A valid list. `age`: seconds since its origin confirmed it."""

    clusters: ClusterList
    age: float


@dataclass(frozen=True, slots=True)
class Failure:
    """The reason why a source gave no list, and a line for people."""

    reason: SourceFault | ClusterListFault
    text: str


class Source(Protocol):
    """A source of the directory. `name` is its path or URL."""

    @property
    def name(self) -> str: ...

    async def read(self) -> Found | Failure:
        """Read the source once. While a file is unchanged, return the same `Failure` object."""


class ListFile:
    """A file, read when it changes.

    An invalid file counts only after it was unchanged between two reads, because it may be
    incomplete.
    """

    def __init__(self, path: Path) -> None:
        self.name = str(path)
        self._path = path
        self._watch = FileWatch(path)
        self._still = False
        self._found: Found | Failure | None = None
        self._told: Found | Failure | None = None

    async def read(self) -> Found | Failure:
        # In a thread: a disk may be slow, and traffic does not wait for it.
        return await asyncio.to_thread(self._look)

    def _look(self) -> Found | Failure:
        changed = self._watch.changed() or self._found is None
        if changed or not self._still:
            # Twice, for two writes within one tick of the file system's clock have one stamp.
            self._still = not changed
            found = self._parsed()
            if found != self._found:
                self._found = found
        assert self._found is not None
        if self._told is None or self._still or isinstance(self._found, Found):
            self._told = self._found
        return self._told

    def _parsed(self) -> Found | Failure:
        try:
            with open(self._path, "rb") as file:
                return Found(parse(file.read(MAX_BYTES + 1), by_hand=True), 0.0)
        except OSError as error:
            return Failure(SourceFault.UNREACHABLE, f"cannot be read: {error.strerror}")
        except ListRefused as error:
            return Failure(error.fault, str(error))


class Validator:
    """A list over HTTP. `url` is a complete URL, or an origin, to which `PATH` is added."""

    def __init__(self, url: str, tls: ssl.SSLContext | None = None) -> None:
        self.name = url
        parts = urlsplit(url)
        self._url = url if parts.path.strip("/") else f"{parts.scheme}://{parts.netloc}{PATH}"
        self._tls = tls
        self._resolver = CachingResolver()
        self._read: tuple[bytes, ClusterList] = (b"", ClusterList(()))

    async def read(self) -> Found | Failure:
        try:
            # Redirects are not followed: who may say which clusters there are, the settings say.
            status, data, age = await fetch(
                self._url, self._resolver, most=MAX_BYTES, seconds=TIMEOUT, tls=self._tls
            )
        except TimeoutError:
            return Failure(SourceFault.TIMED_OUT, f"no whole answer within {TIMEOUT:g} s")
        except (aiohttp.ClientError, OSError, ValueError) as error:
            said = error.strerror if isinstance(error, OSError) else None
            text = said or str(error) or type(error).__name__
            return Failure(SourceFault.UNREACHABLE, ascii(text[:200]).strip("'\""))
        if status != 200:
            return Failure(SourceFault.STATUS, f"answered {status}")
        if len(data) > MAX_BYTES:
            return Failure(ClusterListFault.TOO_LARGE, f"more than {MAX_BYTES} bytes")
        if data != self._read[0]:
            try:
                # In a thread: a list of many clusters takes longer than traffic may wait.
                self._read = data, await asyncio.to_thread(parse, data)
            except ListRefused as error:
                return Failure(error.fault, str(error))
        return Found(self._read[1], age_of(age))
