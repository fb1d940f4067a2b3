"""The layout of a machine's directory."""

import json
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from smartgw.base.data_format import DATA_FORMAT, incompatible
from smartgw.client.errors import CommandError
from smartgw.features.gateways.local import checksums
from smartgw.features.gateways.membership import Membership
from smartgw_hosts.files import make_directory, open_atomic, write_atomic


@dataclass(frozen=True, slots=True)
class MachineDirectory:
    """The directory that holds everything a machine needs. Only its owner can read it.

    The operator may edit `config`. The supervisor rewrites the files in `managed`.
    """

    root: Path

    @property
    def config(self) -> Path:
        """The gateway's configuration file."""
        return self.root / "smartgw.toml"

    @property
    def managed(self) -> Path:
        """The files that are derived from the membership, such as `nats.conf`."""
        return self.root / "managed"

    @property
    def keys(self) -> Path:
        """The machine's private keys and its copies of the shared secrets."""
        return self.root / "keys"

    @property
    def data(self) -> Path:
        """The data of the gateway and of NATS, each in its own subdirectory."""
        return self.root / "data"

    @property
    def run(self) -> Path:
        """Sockets, locks and pid files."""
        return self.root / "run"

    @property
    def logs(self) -> Path:
        """The output of the supervised processes."""
        return self.root / "logs"

    def log(self, name: str) -> Path:
        return self.logs / f"{name}.log"

    @property
    def nats_stores(self) -> Path:
        return self.data / "nats"

    @property
    def left(self) -> Path:
        """A marker that the machine must not start again. It contains a `Departure`."""
        return self.root / "left"

    @property
    def rejoin_options(self) -> Path:
        """The options of a removed machine, from when its state is deleted until it has joined."""
        return self.root / "rejoin.json"

    @property
    def former_config(self) -> Path:
        """The `config` from before the machine joined again, which may have been edited."""
        return self.root / "smartgw.toml.old"

    @property
    def removal_notices(self) -> Path:
        """The notices that this machine has signed for former members."""
        return self.managed / "removal-notices.json"

    @property
    def milestones(self) -> Path:
        """The changes of machines and keys that this disk has seen. See the module `receipts`."""
        return self.managed / "milestones.json"

    @property
    def supervisor_lock(self) -> Path:
        return self.run / "supervisor.lock"

    @property
    def supervisor_status(self) -> Path:
        return self.run / "supervisor.json"

    @property
    def upgrade_request(self) -> Path:
        return self.run / "upgrade.json"

    @property
    def cluster_key(self) -> Path:
        """The file that `identity.seed_file` names."""
        return self.keys / "cluster.seed"

    @property
    def encryption_key(self) -> Path:
        """The file that `encryption.key_file` names."""
        return self.keys / "encryption.seed"

    @property
    def secondary_encryption_key(self) -> Path:
        """The file that `encryption.secondary_key_file` names. Outside a rotation it is a copy."""
        return self.keys / "encryption-secondary.seed"

    def retired_encryption_key(self, key_id: str) -> Path:
        """A former encryption key, which `smartgw backup restore` needs for earlier backups."""
        return self.keys / f"encryption-{key_id}.seed"

    @property
    def next_machine_key(self) -> Path:
        """The successor of `machine_key`, while the other machines learn to trust it."""
        return self.keys / "machine-next.seed"

    @property
    def machine_key(self) -> Path:
        """The seed from which the private halves of `MachineKeys` are derived."""
        return self.keys / "machine.seed"

    def host_key(self, host_id: str) -> Path:
        """The key of a host that the supervisor runs."""
        return self.keys / f"host-{host_id}.seed"

    def host_token(self, host_id: str) -> Path:
        """The enrollment token of a host that the supervisor runs."""
        return self.keys / f"host-{host_id}.token"

    @property
    def nats_operator_key(self) -> Path:
        """The key that signs the accounts in `nats_config`. It is never shared or rotated."""
        return self.keys / "nats-operator.seed"

    @property
    def tls_certificate(self) -> Path:
        """The machine's internal certificate, valid as a server and as a client."""
        return self.managed / "machine.pem"

    @property
    def tls_key(self) -> Path:
        """The private key of `tls_certificate`."""
        return self.keys / "machine.key"

    @property
    def tls_roots(self) -> Path:
        """The CA certificates of all current machines."""
        return self.managed / "roots.pem"

    @property
    def nats_config(self) -> Path:
        return self.managed / "nats.conf"

    @property
    def nats_credentials(self) -> Path:
        """The gateway's NATS credentials."""
        return self.keys / "gateway.creds"

    @property
    def cluster_directory(self) -> Path:
        """The file that `peers.file` names."""
        return self.managed / "clusters.json"

    @property
    def token_sharing(self) -> Path:
        """The options of `smartgw init --token-store`, if it was given."""
        return self.managed / "token-sharing.json"

    @property
    def initial_settings(self) -> Path:
        """The shared settings that `smartgw init` chose. They are stored only once."""
        return self.managed / "initial-settings.json"

    @property
    def configured_addresses(self) -> Path:
        """The addresses for which the settings in `config` may have been generated."""
        return self.managed / "configured-addresses.json"

    @property
    def set_options(self) -> Path:
        """The values of `smartgw init --set` that were last applied."""
        return self.managed / "set-options.json"

    @property
    def policy_files(self) -> Path:
        """The text of each file in `smartgw init --policy-dir` when it was last stored."""
        return self.managed / "policy-files.json"

    @property
    def domain_option(self) -> Path:
        """The value of a container's `smartgw init --domain` that was last applied."""
        return self.managed / "domain-option"

    @property
    def backup_key(self) -> Path:
        """Where `smartgw init` leaves the backup key for the operator to take away."""
        return self.root / "backup.key"

    @property
    def restore_pending(self) -> Path:
        """Exists until `smartgw init --restore` has filled the buckets."""
        return self.managed / "restore-pending"

    def restored_cluster_key(self, cluster_id: str) -> Path:
        """The key from a backup, for a cluster whose first machine has yet to join again."""
        return self.keys / f"restored-{cluster_id}.seed"

    @property
    def redis_socket(self) -> Path:
        """The socket that `redis.servers` names: a link to Valkey's or the relay's socket."""
        return self.run / "redis.sock"

    @property
    def redis_url(self) -> str:
        return f"unix://{self.redis_socket}"

    @property
    def valkey_socket(self) -> Path:
        """The socket of this machine's Valkey."""
        return self.run / "valkey.sock"

    @property
    def redis_relay_socket(self) -> Path:
        """The socket on which the supervisor relays connections to another machine's Valkey."""
        return self.run / "relay.sock"

    @property
    def _membership(self) -> Path:
        return self.managed / "membership.json"

    def create(self) -> None:
        """Create the directory and its subdirectories. Raises OSError."""
        for path in (self.root, self.managed, self.keys, self.data, self.run):
            make_directory(path)

    def load(self) -> tuple[str, Membership] | None:
        """Return the machine's ID and the last membership it saw, or None if it has not joined.

        Raises:
            CommandError: The directory has another data format, or the file is damaged.
        """
        try:
            document = json.loads(self._membership.read_bytes())
            # Another data format need not have a checksum.
            if checksums.FIELD in document or document.get("data_format") == DATA_FORMAT:
                checksums.verified(document)
        except FileNotFoundError:
            return None
        except ValueError:
            raise CommandError(self.explain_damage(self._membership)) from None
        if document.get("data_format") != DATA_FORMAT:
            fix = "move it away and run `smartgw init` or `smartgw join` again"
            raise CommandError(incompatible(f"the directory {self.root}", fix=fix))
        return document["machine"], Membership.from_json(document)

    def save(self, machine_id: str, membership: Membership) -> None:
        """Store the membership, so that the machine can start while the others are down."""
        document = {"data_format": DATA_FORMAT, "machine": machine_id, **membership.to_json()}
        write_atomic(self._membership, json.dumps(checksums.with_checksum(document), indent=2))

    def explain_damage(self, path: Path) -> str:
        """Say how to recover from damage to a file that the machine cannot create again."""
        return (
            f"{path} is damaged. Put back a current copy of it, or else move {self.root} away and "
            "set this machine up again: if there are other gateways, run `smartgw gateways remove "
            "NAME` and `smartgw invite gateway` on one of them, and otherwise run `smartgw init "
            "--restore FILE --backup-key KEY` here"
        )

    def deliver(self, path: Path, text: str = "") -> None:
        """Atomically write a file for the supervisor, in `root` or one of its subdirectories.

        Commands run as root, but the service user controls the directory. This method therefore
        follows no link in it, and gives the file to that user.

        Raises:
            OSError: The file cannot be written.
        """
        flags = os.O_RDONLY | os.O_DIRECTORY | (0 if path.parent == self.root else os.O_NOFOLLOW)
        folder = os.open(path.parent, flags)
        try:
            with open_atomic(Path(path.name), random_name=True, dir_fd=folder) as file:
                # The supervisor also calls this, and its systemd unit forbids every chown.
                if (owner := os.fstat(folder).st_uid) != os.geteuid():
                    os.fchown(file.fileno(), owner, -1)
                file.write(text.encode())
        except OSError as error:
            error.filename = os.fspath(path)  # instead of a name that is relative to `folder`
            raise
        finally:
            os.close(folder)

    def wake_supervisor(self) -> None:
        """Have an idle supervisor resume its rounds. This needs no free disk space."""
        with suppress(OSError):  # the supervisor also resyncs by itself
            os.utime(self.run)
