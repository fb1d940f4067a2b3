"""Verifies a bundle or delta, and builds a remote gateway's state from it (16.6)."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from smartgw.features.apps.queries import app_of_claim
from smartgw.state.desired import Desired, Draft, Skipped, StateDifference, stored_of
from smartgw.state.disk.bundle import (
    BUNDLE,
    DIFFERENCE,
    BundleHead,
    Checksums,
    FileFault,
    HighestSeen,
    SnapshotRefused,
    read_bundle,
)
from smartgw.state.kinds import subject_of
from smartgw_hosts.protocol.identity import PublicKey


@dataclass(frozen=True, slots=True)
class Addressee:
    """A bundle's expected recipient and trusted signing keys. None skips that check."""

    cluster: str | None
    gateway: str | None
    keys: Sequence[PublicKey] | None


@dataclass(frozen=True, slots=True)
class TakenBundle:
    """The state from the last bundle and its diff. `head` is None before the first bundle."""

    head: BundleHead | None = None
    checksums: Checksums = field(default_factory=Checksums)
    desired: Desired = field(default_factory=Desired)
    difference: StateDifference = field(default_factory=StateDifference)

    @property
    def seen(self) -> HighestSeen:
        """The bundle's generation and version."""
        head = self.head
        return HighestSeen() if head is None else HighestSeen(head.generation, head.version)

    def then(self, data: bytes, addressee: Addressee, seen: HighestSeen) -> "TakenBundle":
        """Verify the next bundle or delta and return the new state. Raises SnapshotRefused."""
        whole = self.head is None or not data.startswith(DIFFERENCE.magic)
        bundle = read_bundle(data, addressee.keys, BUNDLE if whole else DIFFERENCE)
        bundle.head.check_scope(addressee.cluster, addressee.gateway)
        checksums = (Checksums() if whole else self.checksums).changed(bundle.values)
        bundle.head.check_sums(checksums)
        bundle.head.check_generation(seen)
        draft, head = Draft(self.desired), bundle.head
        for key in checksums.differing(self.checksums):
            value = bundle.values.get(key)
            stored = None if value is None else stored_of(key, value, head.generation, head.time)
            if isinstance(stored, Skipped):
                raise _bad_record(f"{subject_of(key)}: {stored.reason}")
            draft.keep(key, stored)
        desired, difference = draft.done(head.generation, "")
        if desired.contested:
            name = next(name for name in desired.claims if len(desired.claimants(name)) > 1)
            apps = " and ".join(map(app_of_claim, desired.claimants(name)))
            raise _bad_record(f"{name} is claimed by both {apps}")
        return TakenBundle(head, checksums, desired, difference)


def _bad_record(detail: str) -> SnapshotRefused:
    return SnapshotRefused(FileFault.BAD_RECORD, ascii(detail[:200])[1:-1])
