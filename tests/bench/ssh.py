"""The commands of a reverse tunnel with OpenSSH, which uses its default ciphers."""

import os
import pwd
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from smartgw_hosts.files import write_atomic


def reverse_tunnel(
    folder: Path, *, ssh_port: int, listen_port: int, app_port: int, ssh_address: str = "127.0.0.1"
) -> tuple[list[str], list[str]]:
    """Write a key for both ends. Return the arguments of `sshd` and of `ssh -R`."""
    key = Ed25519PrivateKey.generate()
    private = key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    write_atomic(folder / "key", private.decode())
    (folder / "authorized_keys").write_text(f"restrict,port-forwarding {public}\n")
    (folder / "known_hosts").write_text(f"[{ssh_address}]:{ssh_port} {public}\n")
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)  # required by an sshd that runs as root
    server = [
        *("-D", "-e", "-f", os.devnull, "-h", f"{folder}/key"),
        f"-oListenAddress={ssh_address}:{ssh_port}",
        f"-oAuthorizedKeysFile={folder}/authorized_keys",
        "-oAuthenticationMethods=publickey",
        "-oStrictModes=no",
        "-oPidFile=none",
    ]
    client = [
        *("-N", "-F", os.devnull, "-i", f"{folder}/key", "-p", str(ssh_port)),
        *("-R", f"127.0.0.1:{listen_port}:127.0.0.1:{app_port}"),
        f"-oUserKnownHostsFile={folder}/known_hosts",
        "-oBatchMode=yes",
        "-oExitOnForwardFailure=yes",
        "-oConnectionAttempts=30",  # both start at the same time
        f"{pwd.getpwuid(os.geteuid()).pw_name}@{ssh_address}",
    ]
    return server, client
