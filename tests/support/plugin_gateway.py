"""A gateway whose apps have rules of their own: `with Plugged(folder) as plugged`."""

from __future__ import annotations

import json
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.support.gateway import Cluster, Gateway, Host
from tests.support.servers import Nats
from tests.support.upstreams import Script, serve

BAD = {
    "sleep": "import time\ndef before_request(request): time.sleep(9)",
    "loop": "def before_request(request):\n while True: pass",
    "deaf": (
        "import signal\ndef before_request(request):\n"
        " signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])\n while True: pass"
    ),
    "raise": "def before_request(request): 1 / 0",
    "exit": "import os\ndef before_request(request): os._exit(0)",
    "memory": "def before_request(request): return 'x' * (300 << 20)",
    "garbage": "import os\ndef before_request(request): os.write(3, b'[\\n'); return 7",
    "framing": "def before_request(request): request.headers['content-length'] = '0'",
    "smuggle": "def before_request(request): request.headers['a'] = 'b\\r\\nc: d'",
    "syntax": "def before_request(request",
    "missing": "",
}
"""Plugins in Python that fail, by name: each in a way of its own. The last one is not there."""


class Plugged:
    """`files`: the folder of the plugins in Python."""

    def __init__(
        self, folder: Path, settings: dict[str, Any] | None = None, *, timeout: float = 5.0
    ) -> None:
        self.files = folder / "plugins"
        self.files.mkdir()
        self.log = folder / "access.log"
        self._nats = Nats(jetstream=True).start()
        self._cluster = Cluster(nats=self._nats, enrolled=60)
        # A busy machine is not a plugin that is late.
        plugins = {"dir": str(self.files), "timeout": timeout}
        own = {"plugins": plugins, "log": {"access": str(self.log)}}
        self.gateway: Gateway = self._cluster.gateway({**own, **(settings or {})})
        self._apps = count()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._cluster.stop()
        self._nats.stop()

    def app(self, rules: dict[str, Any] | list[Any], script: Script = serve) -> Host:
        """Return the only host of a new app with these rules, or with these plugins."""
        app = f"plugged-{next(self._apps)}"
        self.put(app, "", {})
        self.put(app, "/rules", {"plugins": rules} if isinstance(rules, list) else rules)
        return self._cluster.host(script, app)

    def bad_app(self, name: str, **settings: object) -> Host:
        """Return the host of a new app with a plugin of `BAD`."""
        file = self.files / f"{name}.py"
        file.write_text(BAD[name])
        host = self.app([{"python": {"file": file.name, **settings}}])
        if not BAD[name]:
            # Only now, for a gateway refuses rules whose plugin it lacks.
            file.unlink()
        return host

    def put(self, app: str, path: str, body: object) -> None:
        """Write a record of an app."""
        status, answer = self.gateway.internal(f"/api/v3/apps/{app}{path}", "PUT", body)
        assert status in (200, 201), answer

    def reason(self, answer: bytes) -> str:
        """Return the reason of an error of the gateway."""
        return str(json.loads(answer)["error"]["reason"])
