"""The list of all JetStream buckets that gateways use.

Buckets can only be created from a `BucketKind` member, and `smartgw backup create` iterates over
the same enum, so a new bucket cannot be accidentally left out of backups.
"""

from enum import Enum
from typing import Final

RESTORE_KEY: Final = "restore"
"""Set while `smartgw backup restore` is writing the bucket. Gateways ignore it meanwhile."""
LOST_KEY: Final = "lost"
"""Set in a usage bucket that the gateways recreated after the original was lost."""


class BucketKind(Enum):
    """A bucket and its retention.

    Attributes:
        suffix: Appended to `state.bucket` to form the bucket's name.
        history: Versions of each record that the bucket keeps.
        max_age: Seconds after which a record expires, or 0 for never.
        transient: First token of the keys that do not count as data, because running gateways
            rewrite them or they soon expire. It may be empty.
        durable: Whether the bucket holds data that must survive. Only these are backed up.
    """

    STATE = ("", 32, 0, "probers", True)
    CERTS = ("-certs", 1, 0, "gateways", True)
    # Besides usage (`features/usage/service.py`), this holds whatever else has to expire or is
    # written too often for the state:
    #   former.*            the deletions of tenants (`features/tenants/former.py`)
    #   used.*              the last use of each credential and app (`control/last_uses.py`)
    #   claimed.CODE        the single-use codes that are used up (`control/credential_use.py`)
    #   claimed.uptime      when no gateway was running (`features/expiry/service.py`)
    #   claimed.change.*    the change history (`features/changes/stored_history.py`)
    #   claimed.request-*   idempotency keys (`control/api/idempotency_store.py`)
    USAGE = ("-usage", 1, 400 * 86_400, "claimed", True)
    LEASES = ("-leases", 1, 7, "", False)
    # A restored queue would report outdated states. An empty one reports the current ones.
    WEBHOOKS = ("-webhooks", 1, 0, "", False)

    def __init__(
        self, suffix: str, history: int, max_age: int, transient: str, durable: bool
    ) -> None:
        self.suffix = suffix
        self.history = history
        self.max_age = max_age
        self.transient = transient
        self.durable = durable

    @property
    def label(self) -> str:
        """The name used in backup files and on the command line."""
        return self.name.lower()

    def bucket(self, base: str) -> str:
        """Return the bucket's name, given the setting `state.bucket`."""
        return f"{base}{self.suffix}"

    def is_data(self, key: str) -> bool:
        """Return whether a key belongs in a backup."""
        return key not in (RESTORE_KEY, LOST_KEY) and key.partition(".")[0] != self.transient


DURABLE_BUCKETS: Final = tuple(kind for kind in BucketKind if kind.durable)
