"""Tracks when each credential was last used, and which single-use codes are used up."""

from collections.abc import Collection
from typing import Any, Final

from smartgw.control.api.models import rfc3339
from smartgw.control.last_uses import UNAVAILABLE, LastUses
from smartgw.control.services import Services
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.credentials import credentials_in

_CLAIM_SECONDS: Final = 300
"""How long a claim lasts. It covers a code's lifetime and the skew between clocks."""
_MAX_CLAIMS: Final = 20_000


class CredentialUse(LastUses):
    """The last uses by credential ID."""

    def __init__(self, context: Services) -> None:
        super().__init__(
            context, "used.", lambda: {each.id for each in credentials_in(context.state).values()}
        )
        self._claimed: dict[str, None] = {}

    async def claim(self, code_id: str) -> bool:
        """Use up a short-lived, single-use code. Return False if it has been used before.

        While NATS is unavailable, only this gateway's own uses count.
        """
        if code_id in self._claimed:
            return False
        if len(self._claimed) >= _MAX_CLAIMS:
            del self._claimed[next(iter(self._claimed))]
        self._claimed[code_id] = None
        key = f"{BucketKind.USAGE.transient}.{code_id}"
        headers = jetstream.put_headers({"Nats-TTL": f"{_CLAIM_SECONDS}s"}, key_revision=0)
        try:
            return (
                await self._bucket().put(key, b"", headers, tolerate=jetstream.WRONG_SEQUENCE) > 0
            )
        except UNAVAILABLE:
            return True

    def shown(self, credential_id: str) -> str | None:
        """Return `last_used` as the API shows it."""
        at = self.last_used(credential_id)
        return None if at is None else rfc3339(at)

    async def update_rows(self, rows: Collection[dict[str, Any]]) -> None:
        """Bring `last_used` up to date in the JSON of credentials, each of which has an `id`."""
        await self.refresh(row["id"] for row in rows)
        for row in rows:
            row["last_used"] = self.shown(row["id"])
