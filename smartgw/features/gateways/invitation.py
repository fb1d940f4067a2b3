"""The text of a gateway token, which `smartgw invite gateway` prints and `smartgw join` reads."""

from dataclasses import dataclass, field
from typing import Final

from smartgw_hosts.joining.token_text import encode_token, expand_url, find_token, shorten_url
from smartgw_hosts.protocol.addresses import Address, parse_address
from smartgw_hosts.protocol.identity import PublicKey

PREFIX: Final = "smartgw-gateway:"


@dataclass(frozen=True, slots=True, kw_only=True)
class Invitation:
    """Everything that a machine needs to join an installation.

    Attributes:
        url: The peer listener of the gateway that issued the token.
        pins: The keys of that gateway's cluster. The gateway must prove that it holds one of them.
        hostname: The hostname under which the gateways serve their API.
        token: The token's ID and secret, separated by a period.
    """

    url: Address
    pins: tuple[PublicKey, ...]
    hostname: str
    token: str = field(repr=False)

    def encode(self) -> str:
        details = (shorten_url(str(self.url)), self.hostname)
        return encode_token(PREFIX, self.token, self.pins, details)

    @classmethod
    def find(cls, text: str) -> Invitation:
        """Parse the token in a text, such as the whole output of `smartgw invite gateway`.

        Raises:
            ValueError: There is no valid token. The message never quotes the text.
        """
        if PREFIX not in text and "smartgw-join:" in text:
            raise ValueError(
                "this is a host token, which is for `smartgw host --join`. To add a gateway, "
                "create a token with `smartgw invite gateway`."
            )
        try:
            token, pins, (url, hostname) = find_token(PREFIX, text)
            if isinstance(url, str) and isinstance(hostname, str):
                address = parse_address(expand_url(url))
                return cls(url=address, pins=pins, hostname=hostname, token=token)
        except ValueError:
            pass
        raise ValueError(
            "invalid token; copy the complete token that `smartgw invite gateway` printed"
        )
