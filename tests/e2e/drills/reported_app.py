"""A test app whose response is chosen by the request.

Run it with `python -m tests.e2e.drills.reported_app PORT NAME`. `/wait?s=15` responds after a
delay, `/early` sends a 103 first, `/field?Name:+value` adds that response header, and any other
path echoes the request as JSON. Each request target is printed on arrival.
"""

import json
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote_plus


class Handler(BaseHTTPRequestHandler):
    """Chooses the response based on the request path."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        print(self.path, flush=True)
        path, _, query = self.path.partition("?")
        extra_header = ""
        if path == "/wait":
            time.sleep(float(query.partition("&")[0].removeprefix("s=")))
        elif path == "/early":
            self.wfile.write(b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n")
        elif path == "/field":
            extra_header = f"{unquote_plus(query)}\r\n"
        echo = {"name": sys.argv[2], "target": self.path, "fields": self.headers.items()}
        body = json.dumps(echo)
        head = f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n{extra_header}\r\n"
        self.wfile.write((head + body).encode())

    def log_message(self, *_: object) -> None:
        """Suppress the default request log."""


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
