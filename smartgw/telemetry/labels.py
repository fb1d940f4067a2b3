"""Enumerations whose values are metric labels."""

from enum import StrEnum


class TokenKind(StrEnum):
    """Why a request was forwarded."""

    AFFINITY = "affinity"
    FAILOVER = "failover"
    SIBLING = "sibling"


class TokenFault(StrEnum):
    """Why a forward token was rejected."""

    MULTIPLE_TOKENS = "multiple_tokens"
    NO_PEER_CONNECTION = "no_peer_connection"
    MALFORMED = "malformed"
    UNKNOWN_KEY = "unknown_key"
    BAD_MAC = "bad_mac"
    WRONG_AUDIENCE = "wrong_audience"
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
