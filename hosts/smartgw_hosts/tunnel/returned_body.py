"""Returns the body of a request that cannot reach the app, for another host to serve it."""

from typing import Final

from smartgw_hosts.sidecar.app_connection import Client
from smartgw_hosts.sidecar.spool import Spool

_PART_BYTES: Final = 262_144


class BodyReturner:
    """Takes the place of an `AppConnection`, and responds with the request body as it arrives.

    `spool` holds what has arrived so far.
    """

    wants_body = False

    def __init__(self, client: Client, spool: Spool) -> None:
        self._client: Client | None = client
        self._spool = spool
        self._is_held = False
        self._has_ended = False

    def send_body(self, payload: bytes) -> None:
        self._spool.append(payload)
        self._respond()

    def send_end(self, trailers: list[bytes]) -> None:
        self._has_ended = True  # the gateway still has the trailers
        self._respond()

    def hold(self, held: bool) -> None:
        self._is_held = held
        self._respond()

    def release(self, *, clean: bool) -> None:
        self._client = None
        self._spool.close()

    def _respond(self) -> None:
        while self._client is not None and self._spool.size and not self._is_held:
            try:
                payload = self._spool.read(_PART_BYTES)
            except OSError:
                self._client.on_error("app_unreachable", "the upload's temporary file is lost")
                return
            self._client.on_body(payload)
        if self._client is not None and self._has_ended and not self._spool.size:
            self._client.on_end([])
