"""An app's routing config: state, origins, limits, timeouts and sticky sessions."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from smartgw.base.secrets import Secret
from smartgw.routing.access_config import AppAccessConfig
from smartgw.routing.rules.document import UpstreamUrl
from smartgw.routing.rules.egress import Networks
from smartgw.routing.rules.protection import Protection, protection_of
from smartgw.routing.rules.table import RouteTable
from smartgw_hosts.http.syntax import is_token
from smartgw_hosts.protocol.placement import Placement

STICKY_COOKIE: Final = b"smartgw_host"
"""The gateway's cookie for sticky sessions."""
CALLER_COOKIE: Final = b"smartgw_caller"
"""The gateway cookie that pins a caller to one upstream of a weighted route."""
MAX_NAME: Final = 100
"""Maximum length of the name of a cookie or header that identifies callers."""


class AppState(StrEnum):
    """Whether an app is served."""

    ACTIVE = "active"
    SUSPENDED = "suspended"
    RETIRED = "retired"
    UNREADABLE = "unreadable"
    """This gateway cannot read the app's record and rejects all calls. Never stored."""


class StickyBy(StrEnum):
    """What identifies a caller for sticky sessions."""

    COOKIE = "cookie"
    HEADER = "header"
    ADDRESS = "address"


@dataclass(frozen=True)  # no slots: see snapshot.py
class Sticky:
    """The sticky session settings of an app.

    Attributes:
        name: name of the app's cookie, or of the header in lower case; empty for the gateway's
            cookie.
    """

    by: StickyBy
    name: bytes = b""


def read_sticky(value: object) -> Sticky | None:
    """Parse the `sticky` field of a record.

    Valid values are "cookie", {"cookie": NAME}, {"header": NAME}, "address", and null to disable
    it. Raises ValueError listing the allowed values.
    """
    if value is None:
        return None
    if value in ("cookie", "address"):
        return Sticky(StickyBy(value))
    if isinstance(value, Mapping) and len(value) == 1:
        by, name = next(iter(value.items()))
        if by in ("cookie", "header"):
            if not isinstance(name, str) or len(name) > MAX_NAME or not is_token(name.encode()):
                raise ValueError(
                    f"the {by} name must be a valid HTTP token of 1 to {MAX_NAME} characters"
                )
            if by == "header":
                return Sticky(StickyBy.HEADER, name.lower().encode())
            if name.encode() in (STICKY_COOKIE, CALLER_COOKIE):
                raise ValueError(f'{name} is the gateway\'s own cookie; use "cookie" instead')
            return Sticky(StickyBy.COOKIE, name.encode())
    raise ValueError('must be "cookie", {"cookie": NAME}, {"header": NAME}, "address" or null')


def write_sticky(sticky: Sticky | None) -> str | dict[str, str] | None:
    """Return the JSON value that `read_sticky` parses."""
    if sticky is None:
        return None
    by = sticky.by.value
    return {by: sticky.name.decode()} if sticky.name else by


@dataclass(frozen=True)  # no slots: see snapshot.py
class AppConfig:
    """The routing config of one app.

    Attributes:
        origins: origins that may read the app's responses, compared exactly.
        cors_passthrough: the app answers preflights and sets its CORS headers itself.
        limit: requests per caller in 60 s, None for the gateway's default, 0 for no limit.
        response_timeout: seconds to wait for the response head, None for the gateway's default.
        idle_timeout: seconds between two parts of a response, None for the gateway's default.
        sticky: sticky session settings, None if disabled.
        plain_http: the app is also served over plain HTTP, without a redirect to HTTPS.
        rules: the app's routes and plugins, None without any (15).
        protection: what the guards in `rules` protect, or None if they turn nobody away.
        access: the app's access config, None if it has none.
        networks: the non-public networks that the app's URL upstreams may reach. None for the
            platform's apps, which can also reach `host_networks`.
        restricted: like `networks`, for the names and addresses in the rules' `restricted_urls`.
        catalog_only: the app serves a deployment, so other apps' routes cannot reach it.
        owner: the cluster that the app is pinned to, "any", or None for the formula.
            `ClusterView.owner` gives the effective owner.
        owner_epoch: the ownership epoch, which every step of a move raises.
        moving_to: the target of the move in progress, or None.
        https_only: plain HTTP is redirected even while there is no valid certificate.
        acme: the gateways order certificates for the app's hostnames.
        named_policy: the name of the app's policy, whose plugins are part of `rules`.
        overridden_policies: the app's earlier policies, which its hosts can no longer require.
        wide_cookies: the app's cookies may cover a base domain that no other tenant uses.
        provider_secrets: the API keys of a catalog's providers by secret name, still encrypted.
        avoid_bad_hosts: the scores of the app's hosts and URLs are kept and consulted. If another
            app's route sends a request to these hosts, this setting applies too.
        sleep_after: the app's idle time in seconds, or None if requests cannot wake it.
        depends_on_visits: the app sleeps or expires when nobody visits it.
        load: returns the config with its rules, if they are compiled only at first use. Until then,
            `rules` refuses every request. The lookups of a `Snapshot` never return such a config.
    """

    state: AppState = AppState.ACTIVE
    origins: frozenset[bytes] = frozenset()
    cors_passthrough: bool = False
    limit: int | None = None
    response_timeout: int | None = None
    idle_timeout: int | None = None
    sticky: Sticky | None = None
    plain_http: bool = False
    rules: RouteTable | None = None
    access: AppAccessConfig | None = None
    networks: Networks | None = None
    catalog_only: bool = False
    owner: str | None = None
    owner_epoch: int = 0
    moving_to: str | None = None
    https_only: bool = False
    acme: bool = True
    named_policy: str | None = None
    wide_cookies: bool = False
    provider_secrets: dict[str, Secret] | None = None
    restricted: dict[str, Networks] | None = None
    overridden_policies: tuple[str, ...] = ()
    avoid_bad_hosts: bool = True
    sleep_after: int | None = None
    depends_on_visits: bool = False
    load: Callable[[], AppConfig] | None = None
    protection: Protection | None = field(default=None, repr=False, compare=False)

    def __post_init__(self) -> None:
        protection = None if self.rules is None else protection_of(self.rules, self.protection)
        object.__setattr__(self, "protection", protection)

    def networks_for(self, urls: Iterable[UpstreamUrl]) -> Networks | None:
        """Return the `networks` that apply to the URLs of an upstream or a login service."""
        if self.restricted is not None:
            for url in urls:
                if (networks := self.restricted.get(url.host.rstrip("."))) is not None:
                    return networks
        return self.networks

    @property
    def placement(self) -> Placement | None:
        """The app's placement, or None if the app has never been pinned or moved."""
        if self.owner is None and not self.owner_epoch and self.moving_to is None:
            return None
        return Placement(self.owner, self.owner_epoch, moving=self.moving_to is not None)


DEFAULT_CONFIG = AppConfig()
UNREADABLE_CONFIG = AppConfig(AppState.UNREADABLE)
