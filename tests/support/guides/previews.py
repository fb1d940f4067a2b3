"""The repository that the previews guide assumes."""

import sys
from typing import Final

CREATE_REPOSITORY: Final = f"""\
git init -q -b new-cart shop && cd shop && cat > start <<'END'
#!{sys.executable}
import os, signal, sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Length", "8")
        self.end_headers()
        self.wfile.write(b"new cart")
    do_POST = do_GET

signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
server = ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler)
print("listening", flush=True)
server.serve_forever()
END
chmod +x start && git add start && git -c user.name=t -c user.email=t@example.com commit -qm start
"""
"""A shell script that creates the repository `shop`, with the branch `new-cart`."""
