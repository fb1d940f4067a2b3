"""The HTTP headers that gateways and hosts send to each other."""

from typing import Final

APP_HEADER: Final = b"x-smartgw-app"
"""Header that names the app when the hostname does not. Only gateways set it."""
DEPLOYMENT_HEADER: Final = b"x-smartgw-deployment"
"""Header that names the deployment for a model call. Ownership does not apply."""
SALT_LENGTH_HEADER: Final = b"x-smartgw-salt-length"
"""Header with the length of the `cache_salt` field that starts a call's body."""
TOKEN_HEADER: Final = b"x-smartgw-host-token"
"""Header that repeats the token from a host's response to the connection's challenge."""
OWNER_HEADER: Final = b"x-smartgw-owner"
"""Header that identifies a 421 response from the write guard."""
OWNER_UNKNOWN_HEADER: Final = (b"x-smartgw-owner-unknown", b"yes")
"""Response header for a write that was accepted while the owner was unknown."""

RETURNED_BODY_TYPE: Final = b"application/vnd.smartgw.returned-body"
"""The content type of a host's 502 whose body is that of the request."""
