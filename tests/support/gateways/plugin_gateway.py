"""A gateway whose apps have their own rules and plugins."""

import json
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.support.apps.upstreams import Script, serve
from tests.support.gateways.gateway import Cluster, Gateway, Host
from tests.support.gateways.machine_setup import merge
from tests.support.processes.servers import Nats

FAILING_PLUGINS = {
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
"""Python plugins that each fail in a different way, by name. The last file is missing."""


class PluginGateway:
    """A gateway for plugin tests. `plugin_dir` holds the Python plugins."""

    def __init__(
        self, folder: Path, settings: dict[str, Any] | None = None, *, timeout: float = 5.0
    ) -> None:
        self.plugin_dir = folder / "plugins"
        self.plugin_dir.mkdir()
        self.log = folder / "access.log"
        self._nats = Nats(jetstream=True).start()
        self._cluster = Cluster(nats=self._nats)
        # Use a long timeout, so that a busy machine is not mistaken for a slow plugin.
        plugins = {"dir": str(self.plugin_dir), "timeout": timeout}
        base_settings = {"plugins": plugins, "log": {"access": str(self.log)}}
        self.gateway: Gateway = self._cluster.gateway(merge(base_settings, settings or {}))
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
        """Create an app with these rules or plugins, and return its only host."""
        app = f"plugged-{next(self._apps)}"
        self.put(app, "", {})
        self.put(app, "/rules", {"plugins": rules} if isinstance(rules, list) else rules)
        return self._cluster.host(script, app)

    def app_with_failing_plugin(self, name: str, **settings: object) -> Host:
        """Create an app that uses one of the `FAILING_PLUGINS`, and return its host."""
        file = self.plugin_dir / f"{name}.py"
        file.write_text(FAILING_PLUGINS[name])
        host = self.app([{"python": {"file": file.name, **settings}}])
        if not FAILING_PLUGINS[name]:
            # Break the file only now, because the gateway rejects rules with a missing plugin.
            file.unlink()
        return host

    def put(self, app: str, path: str, body: object) -> None:
        """Write one of an app's records through the API."""
        status, response_body = self.gateway.internal(f"/api/v3/apps/{app}{path}", "PUT", body)
        assert status in (200, 201), response_body

    def reason(self, response_body: bytes) -> str:
        """Return the reason in a gateway error response."""
        return str(json.loads(response_body)["error"]["reason"])
