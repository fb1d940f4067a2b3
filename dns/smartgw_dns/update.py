"""Changes a zone on another server by signed updates (RFC 2136, RFC 8945)."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import dns.asyncquery
import dns.exception
import dns.name
import dns.rcode
import dns.tsig
import dns.tsigkeyring
import dns.update

UPDATE_TIMEOUT: Final = 10.0
_UPDATE_ERRORS = (dns.exception.DNSException, OSError, TimeoutError, EOFError, ValueError)


@dataclass(frozen=True, slots=True)
class UpdatedZone:
    """A zone on another server.

    `server` is IP address and port of the primary. `secret` is the TSIG key in base64.
    """

    zone: str
    server: tuple[str, int]
    key_name: str
    secret: str = field(repr=False)

    def contains(self, name: str) -> bool:
        """Return whether a name without trailing dot is in the zone."""
        return f".{name}".lower().endswith(f".{self.zone}".lower())


class UpdateRefused(Exception):
    """The update failed, and the zone is probably unchanged. The message says why."""


async def put_txt(zone: UpdatedZone, name: str, values: Sequence[str], ttl: int) -> None:
    """Replace the TXT records of a name. An empty list removes them. Raises UpdateRefused."""
    host, port = zone.server
    owner = dns.name.from_text(name)
    try:
        update = dns.update.UpdateMessage(
            zone.zone,
            keyring=dns.tsigkeyring.from_text({zone.key_name: zone.secret}),
            keyname=dns.name.from_text(zone.key_name),
            keyalgorithm=dns.tsig.HMAC_SHA256,
        )
        update.delete(owner, "TXT")
        for value in values:
            update.add(owner, ttl, "TXT", f'"{value}"')
        answer = await dns.asyncquery.tcp(update, host, UPDATE_TIMEOUT, port)
    except _UPDATE_ERRORS as error:
        raise UpdateRefused(f"{host}: {type(error).__name__}") from None
    if answer.rcode() != dns.rcode.NOERROR:
        raise UpdateRefused(f"{host} says {dns.rcode.to_text(answer.rcode())}")
