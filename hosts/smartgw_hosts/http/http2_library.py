"""The parts of ngh2, a binding of nghttp2, that we depend on. No other module imports ngh2.

Its API is not stable yet, so a rename or a fork should affect only this module.
"""

from ngh2 import (
    Configuration,
    Connection,
    ConnectionClosed,
    DataReceived,
    DenialOfServiceError,
    GoAwayReceived,
    InformationalResponseReceived,
    NeverIndexedHeader,
    NGH2Error,
    PingAcknowledged,
    PingReceived,
    RequestReceived,
    ResponseReceived,
    Role,
    Setting,
    SettingsReceived,
    StreamClosed,
    StreamProtocolError,
    StreamUnavailableError,
    TrailersReceived,
    WindowUpdated,
)

__all__ = [
    "Configuration",
    "Connection",
    "ConnectionClosed",
    "DataReceived",
    "DenialOfServiceError",
    "GoAwayReceived",
    "InformationalResponseReceived",
    "NGH2Error",
    "NeverIndexedHeader",
    "PingAcknowledged",
    "PingReceived",
    "RequestReceived",
    "ResponseReceived",
    "Role",
    "Setting",
    "SettingsReceived",
    "StreamClosed",
    "StreamProtocolError",
    "StreamUnavailableError",
    "TrailersReceived",
    "WindowUpdated",
]
