"""Gives each branch of a repository a preview, which runs only while someone visits it.

Usage: python backend.py deploy BRANCH | remove BRANCH | listen PORT
A branch has a program `start`, which serves HTTP on $PORT. See docs/apps/previews.md.

In the working directory, the agent serves `apps/`, and `previews/NAME/` has all else of a preview.
"""

import fcntl
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from standardwebhooks import Webhook, WebhookVerificationError

APP = {"policy": "reviewers", "sleep_after": 15 * 60, "expire_after": 7 * 86_400}
APPS = Path("apps")
PREVIEWS = Path("previews")
PORTS = range(20_000, 30_000)
WITHDRAW_SECONDS = 2
STOP_SECONDS = 10
MAX_EVENT_BYTES = 65_536


def call(method: str, name: str, body: Any = None) -> Any:
    """Call the API for an app. Return None if there is no such app."""
    url = f"{os.environ['SMARTGW_ENDPOINT']}/api/v3/apps/{name}"
    headers = {
        "Authorization": f"Bearer {os.environ['SMARTGW_TOKEN']}",
        "Content-Type": "application/json",
    }
    data = None if body is None else json.dumps(body).encode()
    try:
        with urlopen(Request(url, data, headers, method=method), timeout=45) as response:
            return json.loads(response.read() or "null")
    except HTTPError as error:
        with error:
            if error.code == 404 and method != "PUT":
                return None
            raise OSError(f"{method} {url}: {error.read().decode()}") from None


def app_name(branch: str) -> str:
    """Return a DNS label that no other branch has."""
    readable = re.sub(r"[^a-z0-9]+", "-", branch.lower())[:40].strip("-")
    digest = "" if readable == branch else "-" + hashlib.sha256(branch.encode()).hexdigest()[:8]
    return f"pr-{readable}{digest}"


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Keep other threads and processes out, so that a start waits for a stop."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def is_running(name: str) -> bool:
    """A preview's output is locked while it runs. Its pid alone may be another process's by now."""
    with (PREVIEWS / name / "log").open("a") as log:
        try:
            fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def start(name: str) -> None:
    folder = PREVIEWS / name
    if not is_running(name):
        port = (folder / "app.toml").read_text().split()[-1]
        with (folder / "log").open("a") as log:
            fcntl.flock(log, fcntl.LOCK_EX)
            process = subprocess.Popen(
                ["./start"],
                cwd=folder / "code",
                env={"PATH": os.environ["PATH"], "PORT": port},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        (folder / "pid").write_text(str(process.pid))
        threading.Thread(target=process.wait, daemon=True).start()
        print(f"started {name}", flush=True)
    with suppress(FileExistsError):
        (APPS / f"{name}.toml").hardlink_to(folder / "app.toml")


def stop(name: str) -> None:
    # Withdraw first. A request that arrives now is either served, or waits for the next start.
    (APPS / f"{name}.toml").unlink(missing_ok=True)
    if not is_running(name):
        return
    time.sleep(WITHDRAW_SECONDS)
    for number in (signal.SIGTERM, signal.SIGKILL):
        deadline = time.monotonic() + STOP_SECONDS
        if is_running(name):
            with suppress(ProcessLookupError):
                os.killpg(int((PREVIEWS / name / "pid").read_text()), number)
        while is_running(name) and time.monotonic() < deadline:
            time.sleep(0.05)
    print(f"stopped {name}", flush=True)


def clean_up(name: str) -> None:
    # The branch may have been deployed again since its app expired.
    if call("GET", name) is None:
        stop(name)
        shutil.rmtree(PREVIEWS / name)
        print(f"removed {name}", flush=True)


def deploy(branch: str) -> None:
    """Create or update a branch's preview. Its next visitor starts it."""
    name = app_name(branch)
    folder = PREVIEWS / name
    folder.mkdir(parents=True, exist_ok=True)
    with locked(folder):
        # First, so that the app's expiry also cleans up after a failed clone.
        app = call("PUT", name, APP)
        with locked(PREVIEWS):
            if not (folder / "app.toml").exists():
                taken = {file.read_text() for file in PREVIEWS.glob("*/app.toml")}
                lines = (f"port = {port}\n" for port in PORTS)
                (folder / "app.toml").write_text(next(each for each in lines if each not in taken))
        shutil.rmtree(folder / "next", ignore_errors=True)
        clone = ["git", "clone", "--quiet", "--depth=1", f"--branch={branch}"]
        if subprocess.call([*clone, "--", os.environ["REPOSITORY"], folder / "next"]):
            raise OSError(f"cannot clone the branch {branch}")
        if not os.access(folder / "next" / "start", os.X_OK):
            raise OSError(f"the branch {branch} needs an executable file named start")
        stop(name)
        shutil.rmtree(folder / "code", ignore_errors=True)
        (folder / "next").rename(folder / "code")
    print(f"https://{app['served'][0]}/")


def remove(branch: str) -> None:
    call("DELETE", app_name(branch))
    handle(clean_up, app_name(branch))


def handle(action: Callable[[str], None], name: str) -> None:
    """Events arrive at least once, and also for other apps, so each action is safe to repeat."""
    if re.fullmatch(r"pr-[a-z0-9-]+", name) and (PREVIEWS / name).exists():
        with locked(PREVIEWS / name):
            action(name)


class Events(BaseHTTPRequestHandler):
    timeout = 5

    def do_POST(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length if 0 <= length <= MAX_EVENT_BYTES else 0)
        try:
            event = Webhook(os.environ["WEBHOOK_SECRET"]).verify(body, dict(self.headers))
        except WebhookVerificationError, ValueError:
            self.send_error(401)
            return
        # Respond before the work, because the next event may be waiting behind this one.
        self.send_response(204)
        self.end_headers()
        actions = {"app.wanted": start, "app.idle": stop, "app.expired": clean_up}
        if event["type"] in actions:
            name = event["data"]["app_id"]
            try:
                handle(actions[event["type"]], name)
            except OSError as error:
                print(f"error: {event['type']} for {name}: {error}", file=sys.stderr)


def listen(port: str) -> None:
    ThreadingHTTPServer((os.environ.get("LISTEN_ADDRESS", ""), int(port)), Events).serve_forever()


def main(arguments: list[str]) -> None:
    commands = {"deploy": deploy, "remove": remove, "listen": listen}
    if len(arguments) != 2 or arguments[0] not in commands:
        sys.exit("usage: backend.py deploy BRANCH | remove BRANCH | listen PORT")
    needed = ("SMARTGW_ENDPOINT", "SMARTGW_TOKEN", "WEBHOOK_SECRET", "REPOSITORY")
    if missing := [name for name in needed if not os.environ.get(name)]:
        sys.exit(f"error: set {' and '.join(missing)}")
    try:
        commands[arguments[0]](arguments[1])
    except OSError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main(sys.argv[1:])
