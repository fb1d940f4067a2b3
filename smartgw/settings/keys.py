"""Loads the signing identity and the encryption keys that a gateway's settings name."""

from pathlib import Path

from smartgw.base.encryption import Encryptor, RemoteEncryptor
from smartgw.settings.gateway import Settings
from smartgw_hosts import keyfile
from smartgw_hosts.protocol.identity import Identity

SEED = "identity.seed"
_REMOTE_SEED = "remote.seed"


def load_cluster_identity(settings: Settings) -> Identity | None:
    """Return the cluster's identity, or None if none is configured.

    Raises:
        keyfile.KeyFileError: The seed file cannot be loaded.
    """
    path = settings.identity.seed_file
    return None if path is None else keyfile.load(path)


def load_gateway_identity(settings: Settings) -> Identity | None:
    """Return the cluster's identity, falling back to the one generated in `state.dir`, or None."""
    folder = settings.state.dir
    if settings.identity.seed_file is None and folder is not None and (folder / SEED).exists():
        return keyfile.load(folder / SEED)
    return load_cluster_identity(settings)


def load_remote_identity(settings: Settings) -> Identity | None:
    """Return a remote gateway's own key, which is created if necessary. Others have none.

    Raises:
        keyfile.KeyFileError: The key file cannot be created or loaded.
    """
    if not settings.state.sources or settings.state.dir is None:
        return None
    path = settings.state.dir / _REMOTE_SEED
    keyfile.make_folder(path)
    return keyfile.load_or_generate(path)


def load_encryptor(settings: Settings) -> Encryptor | None:
    """Return the gateway's encryptor, or None if no shared key is configured.

    Raises:
        keyfile.KeyFileError: A key file cannot be loaded.
    """
    if (identity := load_remote_identity(settings)) is not None:
        return RemoteEncryptor(identity)
    paths = key_files(settings)
    return Encryptor(map(keyfile.load, paths)) if paths else None


def key_files(settings: Settings) -> list[Path]:
    """Return the paths of the gateway's encryption keys, primary key first."""
    vault = settings.encryption
    paths = (vault.key_file or settings.identity.seed_file, vault.secondary_key_file)
    return [path for path in paths if path is not None]
