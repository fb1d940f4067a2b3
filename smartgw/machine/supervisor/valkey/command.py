"""The command line of a machine's Valkey server."""

from pathlib import Path

MEMORY_MIB = 256
"""Enough for a million concurrent callers. When full, Valkey rejects writes instead of evicting an
active window, and workers fall back to local counters.
"""
_ACCESS_RULES = ("on", "nopass", "~*", "&*", "+@all", "-@admin", "-migrate", "+client|kill")
"""Other machines reach the server through a relay. With CONFIG or REPLICAOF, a machine could open
a port or a replication link that outlasts its removal.
"""


def valkey_command(program: str, socket: Path, folder: Path, *, save_seconds: int) -> list[str]:
    """Return the command for a server that listens only on a Unix socket.

    The server saves changed counters to `folder` every `save_seconds`.
    """
    options = {
        "port": "0",
        "unixsocket": str(socket),
        "unixsocketperm": "700",
        "dir": str(folder),
        "loglevel": "warning",
        "hz": "2",  # background tasks per second; the default of 10 is most of the idle cost
        "save": f"{save_seconds} 1",
        "stop-writes-on-bgsave-error": "no",  # a full disk must not stop the counting
        "appendonly": "no",
        "maxmemory": f"{MEMORY_MIB}mb",
        "maxmemory-policy": "noeviction",
    }
    words = [word for name, value in options.items() for word in (f"--{name}", value)]
    return [program, *words, "--user", "default", *_ACCESS_RULES]
