"""Stops an import that would not fit in memory, or whose client has left."""

from typing import Final

from smartgw.control.api.operations import ApiRequest
from smartgw.control.api.responses import ApiError
from smartgw.features.dns.records import ZoneHead, memory_for_records, zone_memory

_ZONE_COPIES: Final = 3
"""An import holds the parsed zone, the packed zone, and the zone as it is loaded from the store."""
_TEXT_COPIES: Final = 7
"""The request's body, its text, and the tokenizer's buffer at four bytes per character."""


class ImportLimits:
    """The limits of one import. The checks raise ApiError, and may run in a thread.

    Args:
        free: The bytes by which the configuration can still grow.
        replaced: The zone that the import replaces. A file that is no larger always fits.
    """

    def __init__(self, call: ApiRequest, free: int, replaced: ZoneHead | None) -> None:
        self._request = call.request
        self._free = free
        self._replaced = 0 if replaced is None else zone_memory(replaced)
        self._text = 0

    def check_file(self, text: str) -> None:
        """Refuse a file that is too large to be parsed."""
        self._text = _TEXT_COPIES * len(text)
        if self._text > max(self._free, _ZONE_COPIES * self._replaced):
            raise self._too_large("The zone file is too large")

    def check_progress(self, records: int, size: int) -> None:
        """Stop parsing once the records so far, with `size` bytes, do not fit."""
        self.check_client()
        loaded = memory_for_records(records, size)
        if loaded > self._replaced and self._text + _ZONE_COPIES * loaded > self._free:
            raise self._too_large(
                f"A zone with more than {records - 1:,} such records is too large"
            )

    def check_client(self) -> None:
        """Stop if nobody waits for the result any more."""
        transport = self._request.transport
        if transport is None or transport.is_closing():
            message = "the client closed the connection, so nothing was imported"
            raise ApiError(400, "bad_body", message, pointer="")

    def _too_large(self, what: str) -> ApiError:
        message = (
            f"{what} to import with the {self._free / (1 << 20):,.1f} MiB of memory that the "
            "smallest gateway has left for the configuration. Give the gateways more memory, raise "
            "limits.memory_mib if it is set, or import fewer records."
        )
        return ApiError(409, "config_too_large", message)
