"""A gateway process whose wall clock a test controls."""

import json
import struct
import time
from datetime import datetime

from tests.support.clocks import stepped_clock
from tests.support.gateways.gateway import Gateway, wait_until


class SteppedGateway(Gateway):
    """A gateway whose wall clock can be stepped at run time without affecting monotonic time."""

    def command(self) -> list[str]:
        python, _, _, *arguments = super().command()
        # -P keeps the other modules in tests/support from shadowing real ones.
        return [python, "-P", stepped_clock.__file__, str(self.folder / "clock"), *arguments]

    def step(self, seconds: int) -> None:
        """Set the gateway's wall clock this many seconds ahead of the real time."""
        clock = self.folder / "clock"
        clock.touch()
        with clock.open("r+b") as file:
            file.write(struct.pack("q", seconds))
        if self.running:
            wait_until(
                lambda: abs(self._clock_offset() - seconds) < 60, description="the clock to step"
            )

    def _clock_offset(self) -> float:
        reported = json.loads(self.internal("/api/v3/status")[1])["time"]
        return datetime.fromisoformat(reported).timestamp() - time.time()
