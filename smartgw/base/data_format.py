"""The marker on everything that holds records: buckets, directories and backups."""

from typing import Final

DATA_FORMAT: Final = 1
"""Data without this marker is neither read nor modified. Records also have their own versions."""
MIN_NATS_VERSION: Final = (2, 15)
"""The oldest supported NATS server."""


def incompatible(subject: str, *, fix: str) -> str:
    """Return the error message for data that lacks the marker. `fix` says how to start afresh."""
    return (
        f"{subject} was written by an incompatible version of smartgw (it is not marked as data "
        f"format {DATA_FORMAT}) and was left unchanged; use the version that wrote it, or {fix}"
    )
