"""A web server that responds with the request it received. Usage: echo_backend.py ADDRESS PORT."""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        request = {
            "port": self.connection.getsockname()[1],
            "target": self.path,
            "headers": {name.lower(): value for name, value in self.headers.items()},
            "body_bytes": len(self.rfile.read(int(self.headers.get("Content-Length", 0)))),
        }
        body = json.dumps(request).ljust(2000).encode()  # large enough to be compressed
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()


if __name__ == "__main__":
    with ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), _Handler) as server:
        print("listening")
        server.serve_forever()
