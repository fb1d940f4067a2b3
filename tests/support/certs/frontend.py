"""Runs nginx in front of Pebble, which cannot name a CAA identity, reject orders or restart."""

import json
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

from tests.support.certs.pebble import Pebble
from tests.support.processes.servers import Server, find_binary

CAA_IDENTITY = "ca.example.net"
CaFault = Literal["down", "rejecting"]
_REJECTION = {
    "type": "urn:ietf:params:acme:error:rejectedIdentifier",
    "detail": "The policy of this CA forbids issuing for this name",
}


class CaFrontend(Server):
    """A reverse proxy that listens on all interfaces of Pebble's network namespace."""

    def __init__(self, pebble: Pebble) -> None:
        super().__init__()
        self._pebble = pebble
        self.directory = pebble.directory.replace(f":{pebble.port}/", f":{self.port}/")

    @contextmanager
    def fault(self, fault: CaFault) -> Iterator[None]:
        """Close every connection without a response, or reject every order."""
        (self.folder / fault).touch()
        try:
            yield
        finally:
            (self.folder / fault).unlink()

    def command(self) -> list[str]:
        forward = f"proxy_pass https://127.0.0.1:{self._pebble.port};"
        (self.folder / "nginx.conf").write_text(f"""
            daemon off;
            master_process off;
            pid nginx.pid;
            events {{}}
            http {{
                access_log off;
                server {{
                    listen {self.port} ssl;
                    ssl_certificate {self._pebble.folder}/site.pem;
                    ssl_certificate_key {self._pebble.folder}/site.key;
                    proxy_set_header Host $http_host;
                    default_type application/problem+json;
                    if (-f {self.folder}/down) {{ return 444; }}
                    location / {{ {forward} }}
                    location = /dir {{
                        sub_filter_types application/json;
                        sub_filter '"meta": {{' '"meta": {{"caaIdentities": ["{CAA_IDENTITY}"],';
                        {forward}
                    }}
                    location = /order-plz {{
                        if (-f {self.folder}/rejecting) {{ return 400 '{json.dumps(_REJECTION)}'; }}
                        {forward}
                    }}
                }}
            }}
        """)
        return [find_binary("nginx"), "-p", str(self.folder), "-c", "nginx.conf", "-e", "stderr"]

    def ready(self) -> bool:
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", self.port)) == 0
