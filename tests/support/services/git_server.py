"""Serves the Git repositories in the current directory on port 3000, without authentication."""

import os
import subprocess
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class GitHandler(BaseHTTPRequestHandler):
    """Passes each request to `git http-backend`, which is a CGI program."""

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        variables = {
            "GIT_PROJECT_ROOT": os.getcwd(),
            "GIT_HTTP_EXPORT_ALL": "1",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            # Git accepts a push only if the request has a user.
            "REMOTE_USER": self.headers.get("Remote-User", ""),
        }
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        backend = subprocess.run(
            ["git", "http-backend"],
            input=body,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            check=False,
        )
        self.wfile.write(b"HTTP/1.0 200 OK\r\n" + backend.stdout)

    def do_POST(self) -> None:
        self.do_GET()


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", 3000), GitHandler)
    print("Serving Git", flush=True)
    server.serve_forever()
