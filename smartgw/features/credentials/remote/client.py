"""The HTTP client that a remote gateway uses to reach its sources."""

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import aiohttp

from smartgw.base.http_client import new_session, read_body
from smartgw.features.credentials.remote.certificate_proof import PROOF_HEADER, CertificateProver
from smartgw.features.credentials.tokens.records import digest_of
from smartgw.settings.gateway import Settings
from smartgw.settings.keys import load_remote_identity
from smartgw.state.disk.bundle import BUNDLE, GENERATION_HEADER, POLL_SECONDS
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.resolver import CachingResolver
from smartgw_hosts.segments import small_segment_socket
from smartgw_hosts.text import read_text, trusting

_POLL_TIMEOUT: Final = aiohttp.ClientTimeout(total=600, connect=5, sock_read=POLL_SECONDS + 10)
_REPORT_TIMEOUT: Final = aiohttp.ClientTimeout(total=5)
_MAX_ERROR_BYTES: Final = 4096


class SourceUnavailable(Exception):
    """A source did not return a usable response. The message gives the source and the cause.

    `status` is the HTTP status, or None if there was no response.
    """

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


@dataclass(frozen=True, slots=True)
class SourceResponse:
    """A source's response: a bundle or delta, or None in `data` if nothing has changed.

    `generation` and `age` (in seconds) describe the source's state, and are not signed.
    """

    data: bytes | None
    generation: int
    age: int


class SourceClient:
    """Talks to one configured source at a time. Create it in its event loop, and `close` it.

    Raises OSError if the TLS files cannot be loaded, and KeyFileError for the gateway's own key.
    """

    def __init__(self, settings: Settings) -> None:
        state = settings.state
        assert state.token_file is not None, "settings validation requires state.token_file"
        identity = load_remote_identity(settings)
        assert identity is not None, "settings validation requires state.dir"
        self.identity = identity
        self._urls = [*state.sources]
        self._token_file = state.token_file
        self._path = f"/api/v3/gateways/{settings.gateway}"
        tls = trusting(state.tls_ca)
        self._prover: CertificateProver | None = None
        if state.cert_file is not None:
            try:
                self._prover = CertificateProver(read_text(state.cert_file).encode())
            except (TypeError, ValueError) as error:  # TypeError means a password-protected key
                raise OSError(f"state.cert_file {state.cert_file}: {error}") from None
            tls.load_cert_chain(state.cert_file)
        self._session = new_session(
            CachingResolver().resolve,
            tls=tls,
            socket_factory=small_segment_socket,
            headers={"Accept-Encoding": "identity"},
        )

    @property
    def url(self) -> str:
        """The URL of the current source."""
        return self._urls[0].rstrip("/")

    def next_source(self) -> None:
        """Switch to the next source."""
        self._urls.append(self._urls.pop(0))

    async def close(self) -> None:
        """Close the connections."""
        await self._session.close()

    async def poll(self, query: Mapping[str, str | int]) -> SourceResponse:
        """Long-poll for the next bundle. Raises SourceUnavailable."""
        query = {**query, "public_key": self.identity.public_key.text}
        return await self._request("bundle", query, body=None, limits=_POLL_TIMEOUT)

    async def report(self, report: bytes) -> None:
        """Send a JSON report. Raises SourceUnavailable."""
        await self._request("report", {}, report, limits=_REPORT_TIMEOUT)

    async def poll_certificates(self, request: bytes) -> bytes:
        """Long-poll for certificates, and return the signed response. Raises SourceUnavailable."""
        response = await self._request("certificates", {}, request, limits=_POLL_TIMEOUT)
        return response.data or b""

    async def submit_usage(self, query: Mapping[str, str | int], document: bytes) -> None:
        """Send a usage document. Raises SourceUnavailable."""
        await self._request("usage", query, document, limits=_REPORT_TIMEOUT)

    async def fetch_spending(self, cursor: str) -> bytes:
        """Return the spending that has changed since `cursor`. Raises SourceUnavailable."""
        response = await self._request("spending", {"cursor": cursor}, None, limits=_POLL_TIMEOUT)
        return response.data or b""

    async def _request(
        self,
        endpoint: str,
        query: Mapping[str, str | int],
        body: bytes | None,
        *,
        limits: aiohttp.ClientTimeout,
    ) -> SourceResponse:
        url = self.url
        try:
            # Read the file each time, so that rotating the token needs no restart.
            token = (await asyncio.to_thread(self._token_file.read_text)).strip()
            if not token.isascii() or not token.isprintable():
                raise SourceUnavailable(f"{self._token_file} must contain only the token")
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
            if self._prover is not None:
                headers[PROOF_HEADER] = self._prover.proof(digest_of(token), time.time())
            async with self._session.request(
                "GET" if body is None else "POST",
                f"{url}{self._path}/{endpoint}",
                params=query,
                data=body,
                headers=headers,
                timeout=limits,
                allow_redirects=False,
            ) as response:
                if response.status not in (200, 204, 304):
                    raise SourceUnavailable(
                        f"{url} {await _error_message(response)}", response.status
                    )
                data = (
                    await read_body(response, BUNDLE.max_bytes) if response.status == 200 else None
                )
                return SourceResponse(
                    data, _int_header(response, GENERATION_HEADER), _int_header(response, "Age")
                )
        except (aiohttp.ClientError, OSError, ValueError) as error:
            reason = str(error) if isinstance(error, OSError) else ""
            raise SourceUnavailable(f"{url}: {reason or type(error).__name__}") from None


def _int_header(response: aiohttp.ClientResponse, name: str) -> int:
    text = response.headers.get(name, "")
    return int(text) if text.isdecimal() and len(text) < 16 else 0


async def _error_message(response: aiohttp.ClientResponse) -> str:
    if response.status == 401:
        return "rejected this gateway's ID, token or certificate"
    try:
        error = parse_object(await read_body(response, _MAX_ERROR_BYTES)).get("error")
    except ValueError:
        error = None
    message = f": {str(error.get('message'))[:200]!a}" if isinstance(error, dict) else ""
    return f"returned {response.status}{message}"
