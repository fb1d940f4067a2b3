"""The machines, apps and limits of the installation under test."""

from dataclasses import dataclass

BASE_DOMAIN = "apps.example.com"
CUSTOM_DOMAIN = "www.example.org"

GATEWAYS = {"gw-1": "east", "gw-2": "east", "gw-3": "west", "gw-4": "east"}
"""The cluster of each gateway machine."""
SPARE = "gw-4"
"""The machine that joins and leaves. All others are members from the start."""
MEMBERS = ("gw-1", "gw-2", "gw-3")
WITH_WORKERS = "gw-2"


@dataclass(frozen=True, slots=True)
class Host:
    cluster: str
    apps: tuple[str, ...]


HOSTS = {
    "sidecar-1": Host(
        "east", ("shop", "cart", "blog", "news", "limited", "busy", "private", "staff", "chat")
    ),
    "tunnel-1": Host(
        "east", ("shop", "cart", "docs", "news", "limited", "busy", "private", "staff", "chat")
    ),
    "sdk-1": Host("west", ("shop", "cart", "wiki")),
}
CLONE = "clone"
"""The machine that boots a copy of a host's disk."""
APPS = tuple(sorted({app for host in HOSTS.values() for app in host.apps}))
OPEN_APPS = ("shop", "cart", "blog", "docs", "wiki")
"""The apps that get reads, writes and streams. Only `shop` and `cart` have more than one host."""
GUARDED_APP = "staff"
"""The app with a password and an `ip_filter`, whose one user and one open path keep changing."""
CHANGES_PER_USER = 12
"""The user changes less often than the path, because ten wrong passwords block an address."""
BALANCED_APP = "news"
"""The app that a half-broken host fails. It never moves, so its owner always has two hosts."""
MOVED_APPS = {"move": "shop", "force-move": "cart"}
"""The app for each kind of move, so that one fault can test both kinds. They begin in `east`."""
FEED_APPS = ("blog", "docs", "wiki")
"""The apps that always have an endless stream open through each member, one app for each host."""
SLEEPING_APP = "preview"
SLEEP_AFTER = 2
SLEEPER = "sleeper"
"""The machine whose backend starts and stops the host of `SLEEPING_APP`. It has no faults."""
SLEEPER_PORT = 9100
BURST_CLIENTS = 1_000
"""Twice the number of TLS handshakes that a process works on at once."""

RATE_LIMITS = {"limited": 2, "busy": 250}
"""Requests per `RATE_WINDOW` seconds, by app. Only a limit of up to 100 is exact."""
RATE_WINDOW = 10
DAILY_BUDGET = 1_000
"""Tokens for each API key of the app `chat`."""
CALL_TOKENS = 100
STREAM_EVENTS = 8
WRITE_SECONDS = 0.5
"""Writes are slow, so that faults hit some of them between the effect and the response."""
CERTIFICATE_SECONDS = 480
