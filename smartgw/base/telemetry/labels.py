"""Enumerations whose values are metric labels."""

from enum import StrEnum


class TokenKind(StrEnum):
    """Why a request was forwarded."""

    AFFINITY = "affinity"
    FAILOVER = "failover"


class TokenFault(StrEnum):
    """Why a forward token was rejected (contract 4.5)."""

    SEVERAL = "several"
    NO_LINK = "no_link"
    MALFORMED = "malformed"
    UNKNOWN_KEY = "unknown_key"
    BAD_TAG = "bad_tag"
    OTHER_AUDIENCE = "other_audience"
    STALE = "stale"
    REPLAYED = "replayed"


class TunnelEnd(StrEnum):
    """Why a tunnel was closed."""

    DRAINED = "drained"
    """The host or this gateway is shutting down."""
    REPLACED = "replaced"
    """The host restarted, or switched to another way of connecting."""
    LOST = "lost"
    """The connection broke, or the host stopped responding."""
    REVOKED = "revoked"
    """The host's enrollment was revoked."""
