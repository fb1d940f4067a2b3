"""Records which store holds a machine's buckets, so that a move survives a crash at any point."""

import json
import shutil
from dataclasses import asdict
from pathlib import Path

from smartgw.client.errors import CommandError
from smartgw.features.gateways.local.checksums import verified, with_checksum
from smartgw.features.gateways.nats_plan import IDLE, Layout
from smartgw_hosts.files import make_directory, sync_tree, write_atomic
from smartgw_hosts.system import sync_path


def replacement_advice(root: Path) -> str:
    """Say how to replace the stores in `root` from the other machines or the gateway's copy."""
    return f"stop this machine, move {root} away, start it again, and follow `smartgw status`"


class Journal:
    """The stores in the directory `root`, and the layout to run on after a restart.

    A move fills a new store and leaves the old one untouched, so it takes effect only through
    `switch`. All methods block and may raise OSError.

    Args:
        server: The name of the machine's server. The stores of an earlier join are not reused.
        alone: Whether this is the installation's only machine, which creates the first store.

    Raises:
        CommandError: The journal is damaged.
    """

    def __init__(self, root: Path, server: str, *, alone: bool) -> None:
        self.root = root
        self.server = server
        self.layout = IDLE
        self._path = root / "journal.json"
        self._last_generation = 0
        self._last_committed = 0
        if self._path.exists():
            try:
                document = verified(json.loads(self._path.read_bytes()))
            except ValueError:
                raise CommandError(f"{self._path} is damaged; {replacement_advice(root)}") from None
            self._last_generation = document["last_generation"]
            self._last_committed = document["last_committed"]
            if document["server"] == server or alone:
                self.layout = Layout(**document["layout"])
        elif alone:
            self._last_generation = 1
            self._write(Layout(generation=1, committed=True))

    def store(self, layout: Layout) -> Path:
        return self.root / f"store-{layout.generation}"

    def has_stream(self, name: str) -> bool:
        """Return whether the current store holds a replica of a stream."""
        replicas = self.store(self.layout).glob(f"jetstream/*/streams/{name}")
        return self.layout.committed and any(replicas)

    @property
    def scratch(self) -> Path:
        """The directory for the temporary files of a move."""
        return self.root / "scratch"

    def begin_move(self) -> int:
        """Discard the files of earlier attempts, and return a generation that was never used."""
        self._last_generation += 1
        self._write(self.layout)
        self._delete_all_but(self._last_committed)
        self.scratch.mkdir()
        return self._last_generation

    def adopt(self, layout: Layout) -> None:
        """Switch to a layout that another machine chose. A new generation starts out empty."""
        if layout.generation != self.layout.generation and self.store(layout).exists():
            shutil.rmtree(self.store(layout))
            sync_path(self.root)
        self.switch(layout)

    def switch(self, layout: Layout) -> None:
        """Durably switch to a layout. The last complete store is kept as a safety copy."""
        previous = self._last_committed
        self._last_generation = max(self._last_generation, layout.generation)
        sync_tree(self.store(layout))
        self._write(layout)
        self._delete_all_but(previous, layout.generation)

    def _write(self, layout: Layout) -> None:
        last_committed = layout.generation if layout.committed else self._last_committed
        document = {
            "server": self.server,
            "layout": asdict(layout),
            "last_generation": self._last_generation,
            "last_committed": last_committed,
        }
        make_directory(self.root)
        write_atomic(self._path, json.dumps(with_checksum(document)))
        self.layout = layout
        self._last_committed = last_committed

    def _delete_all_but(self, *generations: int) -> None:
        keep = {self.store(Layout(generation=generation)) for generation in generations}
        for path in {self.scratch, *self.root.glob("store-*")} - keep:
            shutil.rmtree(path, ignore_errors=True)
