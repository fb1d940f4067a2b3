"""The token that `smartgw invite host` prints."""

from dataclasses import dataclass, field
from typing import Final

from smartgw_hosts.joining.token_text import encode_token, expand_url, find_token, shorten_url
from smartgw_hosts.protocol.addresses import parse_address
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id, check_id

MAX_URLS: Final = 128
"""The maximum number of gateway URLs in a token or a check-in response."""

_PREFIX: Final = "smartgw-join:"
_VERSION: Final = 1
_GATEWAY_PREFIX: Final = "smartgw-gateway:"


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinToken:
    """Everything that a host needs to join a cluster.

    Attributes:
        urls: The addresses of the cluster's gateways, in order of preference.
        pins: The cluster's public keys. Without any, gateways need a valid certificate.
        secret: The enrollment token's ID and secret, separated by a period.
        apps: The apps that the host may serve. `*` is a wildcard.
        prefix: The required prefix of the host ID.
        single_use: Whether the token enrolls only one host.
    """

    cluster: str
    urls: tuple[str, ...]
    pins: tuple[PublicKey, ...]
    secret: str = field(repr=False)
    apps: tuple[str, ...]
    prefix: str = ""
    single_use: bool = True

    @property
    def token_id(self) -> str:
        return self.secret.partition(".")[0]

    @property
    def default_apps(self) -> list[str]:
        """The apps that the token names without a wildcard."""
        return [app for app in self.apps if "*" not in app]

    def encode(self) -> str:
        """Return the text that `parse` reads."""
        urls = [shorten_url(url) for url in self.urls]
        details = (_VERSION, self.cluster, urls, self.apps, self.prefix, int(self.single_use))
        return encode_token(_PREFIX, self.secret, self.pins, details)

    @classmethod
    def parse(cls, text: str) -> JoinToken:
        """Parse the token in a text, such as the whole output of `smartgw invite host`.

        Raises:
            ValueError: There is no valid token. The message never quotes the text.
        """
        if _GATEWAY_PREFIX in text and _PREFIX not in text:
            raise ValueError(
                "this token is for adding a gateway with `smartgw join`; create a token for a host "
                "with `smartgw invite host --app APP`"
            )
        message = "invalid join token; copy the complete token printed by `smartgw invite host`"
        try:
            secret, pins, (version, *details) = find_token(_PREFIX, text)
            if version != _VERSION:
                message = (
                    "this join token is from an incompatible version of smartgw; run the same "
                    "version as the gateways, and create a new token with `smartgw invite host`"
                )
                raise ValueError
            cluster, urls, apps, prefix, single_use = details
            if not (urls and isinstance(urls, list) and isinstance(apps, list)):
                raise ValueError
            # The ID becomes part of a file name.
            check_id("token id", secret.partition(".")[0])
            return cls(
                cluster=check_id("cluster id", cluster),
                urls=parse_urls([expand_url(str(url)) for url in urls]),
                pins=pins,
                secret=secret,
                apps=tuple(map(check_app_id, apps)),
                prefix=check_id("prefix", prefix) if prefix else "",
                single_use=bool(single_use),
            )
        except ValueError:
            pass
        raise ValueError(message)


def parse_urls(value: object) -> tuple[str, ...]:
    """Parse a JSON list of gateway URLs. Raises ValueError."""
    if not isinstance(value, list) or len(value) > MAX_URLS:
        raise ValueError(f"expected a list of at most {MAX_URLS} URLs")
    return tuple(str(parse_address(str(url))) for url in value)
