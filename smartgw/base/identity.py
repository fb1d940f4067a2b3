"""Builds the parts of a gateway from its settings."""

from smartgw.base.settings.core import Settings
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.identity import Identity

SEED, _FRESH_SEED = "identity.seed", "identity.new"


def identity_of(settings: Settings) -> Identity | None:
    """Return the cluster's identity, or None without one.

    Raises keyfile.KeyFileError.
    """
    path = settings.identity.seed_file
    return None if path is None else keyfile.load(path)


def own_identity(settings: Settings) -> Identity | None:
    """Return the cluster's identity, or else the one that the gateway made in `state.dir`.

    Return None without both.
    """
    folder = settings.state.dir
    if settings.identity.seed_file is None and folder is not None and (folder / SEED).exists():
        return keyfile.load(folder / SEED)
    return identity_of(settings)
