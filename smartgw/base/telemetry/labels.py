"""Enumerations whose values are metric labels."""

from enum import StrEnum


class TokenKind(StrEnum):
    """Why a request was forwarded."""

    AFFINITY = "affinity"
    FAILOVER = "failover"


class TokenFault(StrEnum):
    """Why a forward token is refused (contract 4.5)."""

    SEVERAL = "several"
    NO_LINK = "no_link"
    MALFORMED = "malformed"
    UNKNOWN_KEY = "unknown_key"
    BAD_TAG = "bad_tag"
    OTHER_AUDIENCE = "other_audience"
    STALE = "stale"
    REPLAYED = "replayed"


class TunnelEnd(StrEnum):
    """Why a tunnel has ended."""

    DRAINED = "drained"
    """The host or this gateway ends."""
    REPLACED = "replaced"
    """The host has a newer process, or joins in another way."""
    LOST = "lost"
    """The connection broke, or the host was silent."""
    REVOKED = "revoked"
    """The host lost its enrollment."""
