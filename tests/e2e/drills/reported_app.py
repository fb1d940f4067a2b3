"""An app whose answer the request chooses: `python -m tests.e2e.drills.reported_app PORT NAME`.

`/wait?s=15` answers after so many seconds, `/early` sends a 103 first, `/field?Name:+value` answers
with that field, all else with the request as JSON. Prints the target of each request as it begins.
"""

import json
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote_plus


class Handler(BaseHTTPRequestHandler):
    """Answers by what it is asked."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """Answer a read."""
        print(self.path, flush=True)
        path, _, query = self.path.partition("?")
        field = ""
        if path == "/wait":
            time.sleep(float(query.partition("&")[0].removeprefix("s=")))
        elif path == "/early":
            self.wfile.write(b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n")
        elif path == "/field":
            field = f"{unquote_plus(query)}\r\n"
        told = {"name": sys.argv[2], "target": self.path, "fields": self.headers.items()}
        body = json.dumps(told)
        head = f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n{field}\r\n"
        self.wfile.write((head + body).encode())

    def log_message(self, *_: object) -> None:
        """Say nothing more."""


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
