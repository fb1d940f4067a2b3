"""Keeps usage within its share of the storage of NATS, so that changes always have room.

NATS does not tell a gateway how much it may store, but it refuses a size limit for a bucket that is
larger than that. So a limit is set for a moment, and removed again. A lasting one would be a
reservation, without which a server whose storage has shrunk does not load the bucket.
"""

import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

from smartgw.features.usage.problems import USAGE_STORAGE_FULL, USAGE_STORAGE_LOW
from smartgw.state.jetstream import JetStreamError
from smartgw.state.keyvalue import KeyValue
from smartgw.telemetry.problem import Finding

_WARNING_SHARE: Final = 0.6
_LIMIT_SHARE: Final = 0.75
"""The part of the storage that usage may take."""
_OWN_LIMIT_SHARE: Final = 0.8
"""A limit that the operator has set on the bucket counts as this part of the storage, which leaves
room in the bucket for what else it holds.
"""
_NEGLIGIBLE_BYTES: Final = 1 << 20
_AMPLE_BYTES: Final = 1 << 30
_AMPLE_FACTOR: Final = 4
"""The first question asks for much more than is needed, so that the next one is far off."""
_ASK_SECONDS: Final = 60.0
_TRIAL: Final = "smartgw_trial_limit"
"""Marks a limit in the bucket's metadata as one of ours, in case its gateway dies meanwhile."""


class UsageStorage:
    """How much of its storage limit the usage bucket takes, as of the last `check`."""

    def __init__(self) -> None:
        self._used = 0
        self._known_capacity = 0
        self._share = 0.0
        """The least part of the storage that the bucket is known to take."""
        self._ask_at = 0.0

    @property
    def is_full(self) -> bool:
        """Whether the bucket has reached its limit."""
        return self._share >= _LIMIT_SHARE

    def findings(self) -> Iterator[Finding]:
        """Yield a finding if the bucket is near its limit, or at it."""
        if self._share >= _WARNING_SHARE:
            problem = USAGE_STORAGE_FULL if self.is_full else USAGE_STORAGE_LOW
            yield Finding(problem, {"used": f"{self._used / 1e6:,.0f} MB"})

    async def check(self, kv: KeyValue) -> None:
        """Compare the bucket's size with the storage. Raises NatsUnavailable or JetStreamError."""
        if not (description := await kv.describe()):
            return
        used = self._used = int(description["state"]["bytes"])
        own_limit = int(description["config"].get("max_bytes", -1))
        if _TRIAL in _metadata(description):
            await _end_trial(kv)
        elif own_limit > 0:
            self._share = _OWN_LIMIT_SHARE * used / own_limit
        elif used < max(_NEGLIGIBLE_BYTES, _WARNING_SHARE * self._known_capacity):
            self._share = 0.0
        elif time.monotonic() >= self._ask_at:
            self._share = await self._ask(kv, description, used)
            self._ask_at = time.monotonic() + _ASK_SECONDS

    async def _ask(self, kv: KeyValue, description: Mapping[str, Any], used: int) -> float:
        """Return the least part of the storage that `used` bytes are known to take."""
        questions = (
            (max(_AMPLE_FACTOR * used, _AMPLE_BYTES), 0.0),
            (int(used / _WARNING_SHARE), 0.0),
            (int(used / _LIMIT_SHARE), _WARNING_SHARE),
        )
        for capacity, share in questions:
            if await _has_capacity(kv, description, capacity):
                self._known_capacity = capacity
                return share
        self._known_capacity = 0
        return _LIMIT_SHARE


async def _has_capacity(kv: KeyValue, description: Mapping[str, Any], size: int) -> bool:
    """Return whether NATS can store `size` bytes, which must be well above the bucket's size."""
    try:
        await kv.update(
            description, max_bytes=size, metadata=_metadata(description) | {_TRIAL: "1"}
        )
    except JetStreamError as error:
        # A cluster reports this under the code of any failed update, so only the text tells.
        if "insufficient storage" in str(error):
            return False
        raise
    await _end_trial(kv)
    return True


async def _end_trial(kv: KeyValue) -> None:
    description = await kv.describe()
    if (metadata := _metadata(description)).pop(_TRIAL, None):
        await kv.update(description, max_bytes=-1, metadata=metadata)


def _metadata(description: Mapping[str, Any]) -> dict[str, str]:
    return dict(description.get("config", {}).get("metadata") or {})
