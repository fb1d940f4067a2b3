"""Keeps the bundle of a gateway apart on disk, and the differences since (contract 16.8).

They stay as the cluster has signed them, so whoever can write the disk cannot change them.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from smartgw.features.remote.verify import Addressee, TakenBundle
from smartgw.state.disk.bundle import DIFFERENCE, HighestSeen
from smartgw.state.disk.folder import BundleWriter
from smartgw.state.disk.signed import signer_of

_MOST_DIFFERENCES: Final = 500
"""A start has to check each of them."""
_MOST_BYTES: Final = 16 << 20


class KeptBundle(BundleWriter[TakenBundle]):
    """Writes the files that it is given by `add`. `heard_at` is when they were last up to date."""

    def __init__(self, folder: Path, seed_file: Path | None, addressee: Addressee) -> None:
        super().__init__(folder, seed_file)
        self.heard_at = 0.0
        self._addressee = addressee
        # Replaced as a whole, so that the thread that writes sees files and mark of one moment.
        self._wanted: tuple[tuple[bytes, ...], HighestSeen] = (), HighestSeen()
        self._written: tuple[bytes, ...] = ()
        self._rotated = False

    @property
    def seen(self) -> HighestSeen:
        """The highest generation that was in force here, even if its files were refused."""
        return self._wanted[1]

    @property
    def full(self) -> bool:
        """Whether a whole bundle should replace the differences."""
        if self._rotated:
            return True  # the key before will be taken out of the settings
        differences = self._wanted[0][1:]
        return len(differences) >= _MOST_DIFFERENCES or sum(map(len, differences)) > _MOST_BYTES

    def add(self, data: bytes, taken: TakenBundle) -> None:
        """Keep the bundle or the difference that has led to a state."""
        files, before = self._wanted
        if not data.startswith(DIFFERENCE.magic):
            files = (data,)
        elif taken.seen.version != before.version:
            files = (*files, data)
        self._wanted = (files, taken.seen)
        self._rotated = signer_of(data) != signer_of(files[0])
        self.mark_dirty()

    def read(self) -> TakenBundle | None:
        self._wanted = ((), self._files.seen())
        self.heard_at = self._files.marked_at()
        return self._files.load(self._decode)

    def _decode(self, bundle: bytes, differences: bytes, seen: HighestSeen) -> TakenBundle:
        taken, files = TakenBundle().then(bundle, self._addressee, HighestSeen()), [bundle]
        for data in DIFFERENCE.split(differences):
            taken = taken.then(data, self._addressee, taken.seen)
            files.append(data)
        assert taken.head is not None
        # Changes of other tenants raise the generation, and leave no file.
        if taken.head.version != seen.version:
            taken.head.check_generation(seen)
        self.heard_at = self.heard_at or taken.head.time
        self._wanted = tuple(files), max(taken.seen, seen, key=lambda one: one.generation)
        return taken

    def make(self) -> Callable[[float], None]:
        return lambda _: self._files.mark(self._write_files(), self.heard_at)

    def keep(self, wall: float) -> None:
        self._write_files()

    def _write_files(self) -> HighestSeen:
        self._files.lock()
        (files, seen), written = self._wanted, self._written
        if files is not written:
            # After an error nobody knows how the file of differences ends.
            self._written = ()
            if written and written[0] is files[0]:
                self._files.append(b"".join(files[len(written) :]))
            else:
                self._files.replace(files[0], b"".join(files[1:]))
            self._written = files
        return seen
