"""Uploads bodies of any size to the app in `app.py`."""

import asyncio
import hashlib
import io
import itertools
import ssl
from collections.abc import Sequence
from dataclasses import dataclass

import aiohttp
import uvloop

from tests.support.machines.internet import LinuxMachine


@dataclass(frozen=True, slots=True)
class Write:
    """A finished request. `row` is what it should have stored, and `status` is 0 after an error."""

    row: str
    status: int
    response: str


class Writer:
    """A client that never retries. `writes` lists all of its finished requests."""

    def __init__(
        self, client: LinuxMachine, hostname: str, gateways: Sequence[LinuxMachine]
    ) -> None:
        self.writes: list[Write] = []
        self._client = client
        self._hostname = hostname
        self._gateways = gateways
        self._tls = ssl.create_default_context(cafile=client.trust)
        self._numbers = itertools.count()

    def upload(self, body: bytes) -> list[Write]:
        """Send a body to all gateways at once, and wait for the responses."""

        async def send() -> list[Write]:
            async with self._session() as session:
                writes = [self._write(session, gateway, body) for gateway in self._gateways]
                return await asyncio.gather(*writes)

        with self._client.network.inside():
            return uvloop.run(send())

    def _session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._tls, limit=0),
            headers={"Host": self._hostname},
            timeout=aiohttp.ClientTimeout(total=90),
        )

    async def _write(
        self, session: aiohttp.ClientSession, gateway: LinuxMachine, body: bytes
    ) -> Write:
        name = f"{gateway.name}-{next(self._numbers)}"
        url = f"https://{gateway.address}/rows/{name}"
        try:
            async with session.post(
                url, data=io.BytesIO(body), server_hostname=self._hostname
            ) as response:
                status = response.status
                text = await response.text()
        except (aiohttp.ClientError, TimeoutError) as error:
            status = 0
            text = repr(error)
        write = Write(
            row=f"{name}|{hashlib.sha256(body).hexdigest()}",
            status=status,
            response=text,
        )
        self.writes.append(write)
        return write
