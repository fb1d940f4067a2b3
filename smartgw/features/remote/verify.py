"""Verifies a bundle or delta, and builds a remote gateway's state from it."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from smartgw.features.apps.queries import app_of_claim
from smartgw.state.config_state import ConfigState, Draft, Skipped, StateDiff, parse_bundle_value
from smartgw.state.disk.bundle import (
    BUNDLE,
    DELTA_FORMAT,
    BundleHead,
    Checksums,
    FileRejectReason,
    HighestSeen,
    SnapshotRefused,
    read_bundle,
)
from smartgw.state.kinds import describe_key
from smartgw_hosts.protocol.identity import PublicKey


@dataclass(frozen=True, slots=True)
class BundleRecipient:
    """A bundle's expected recipient and trusted signing keys."""

    cluster: str
    gateway: str
    keys: Sequence[PublicKey]


@dataclass(frozen=True, slots=True)
class VerifiedBundle:
    """The state from the last bundle and its diff. `head` is None before the first bundle."""

    head: BundleHead | None = None
    checksums: Checksums = field(default_factory=Checksums)
    desired: ConfigState = field(default_factory=ConfigState)
    difference: StateDiff = field(default_factory=StateDiff)

    @property
    def seen(self) -> HighestSeen:
        """The bundle's generation and version."""
        head = self.head
        return HighestSeen() if head is None else HighestSeen(head.generation, head.version)

    def apply(self, data: bytes, recipient: BundleRecipient, seen: HighestSeen) -> VerifiedBundle:
        """Verify the next bundle or delta and return the new state. Raises SnapshotRefused."""
        is_full = self.head is None or not data.startswith(DELTA_FORMAT.magic)
        bundle = read_bundle(data, recipient.keys, BUNDLE if is_full else DELTA_FORMAT)
        bundle.head.check_scope(recipient.cluster, recipient.gateway)
        checksums = (Checksums() if is_full else self.checksums).with_changes(bundle.values)
        bundle.head.check_sums(checksums)
        bundle.head.check_generation(seen)
        draft, head = Draft(self.desired), bundle.head
        for key in checksums.differing_keys(self.checksums):
            value = bundle.values.get(key)
            stored = (
                None
                if value is None
                else parse_bundle_value(key, value, head.generation, head.time)
            )
            if isinstance(stored, Skipped):
                raise _bad_record(f"{describe_key(key)}: {stored.reason}")
            draft.set_entry(key, stored)
        desired, difference = draft.build(head.generation, "")
        if desired.contested:
            name = next(name for name in desired.claims if len(desired.claimants(name)) > 1)
            apps = " and ".join(map(app_of_claim, desired.claimants(name)))
            raise _bad_record(f"{name} is claimed by both {apps}")
        return VerifiedBundle(head, checksums, desired, difference)


def _bad_record(detail: str) -> SnapshotRefused:
    return SnapshotRefused(FileRejectReason.BAD_RECORD, ascii(detail[:200])[1:-1])
