"""Follows the guide to deploys, while a visitor keeps writing to the app.

test_deploy_with_systemd.py runs the guide's first part, which needs systemd and Django.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from tests.support.gateways.gateway import wait_until
from tests.support.guides.deploys import EXAMPLE, DeployCommands
from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow
from tests.support.machines.internet import Job

pytestmark = MARKS

APP = """\
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = f"port {sys.argv[1]}\\n".encode()
        is_broken = "broken" in sys.argv and self.path != "/healthz"
        self.send_response(500 if is_broken else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    do_POST = do_GET

ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""


def test_deploys_fail_no_request_and_raise_no_alert(operator: Operator) -> None:
    operator.install()
    with follow("apps/deploys.md") as guide:
        DeployCommands.take(guide)
        deploy_with_sidecars(operator, guide)
    with follow("../infra/examples/deploy/README.md") as guide:
        deploy_with_the_sdk(operator, guide)
    problems = operator["gw-1"].run("smartgw status --json")
    assert not re.search(r'"id": "(app_down|app_failing|hosts_unreachable)"', problems), problems


def start_app(operator: Operator, machine: str, port: int) -> None:
    operator.save(machine, "app.py", APP)
    operator[machine].start(f"python app.py {port}")


def start(operator: Operator, command: Command, name: str) -> Job:
    return operator.start(replace(command, line=f"echo $$ > {name}.pid && exec {command.line}"))


def stop(operator: Operator, machine: str, name: str, job: Job) -> None:
    operator[machine].run(f'kill "$(cat {name}.pid)"')
    job.finish()


@contextmanager
def writes_succeed(operator: Operator, app: str, *, ending_with: str) -> Iterator[None]:
    laptop = operator["laptop"]
    write = f"curl -sS --fail -X POST https://{app}.apps.example.com/"
    visitor = laptop.start(f"rm -f done; until [ -e done ]; do {write} 2>&1; sleep 0.02; done")
    wait_until(lambda: visitor.output)
    yield
    before = len(visitor.output)
    wait_until(lambda: ending_with in visitor.output[before:])
    laptop.run("touch done")
    assert "curl:" not in visitor.finish()


def deploy_with_sidecars(operator: Operator, guide: Guide) -> None:
    operator.run(guide.next("invite host"))
    commands = {3000: guide.next("blog-blue"), 3001: guide.next("blog-green")}
    show = guide.next("hosts show")

    def connect(port: int) -> Job:
        host = start(operator, commands[port], str(port))
        host.wait_for("https://blog.apps")
        return host

    start_app(operator, "blog-1", 3000)
    running = connect(3000)
    assert operator.get("blog.apps.example.com") == "port 3000", running.output

    start(operator, Command("python app.py 3001 broken", "blog-1"), "broken")
    broken_host = connect(3001)
    operator.type("laptop", "curl -s 'https://blog.apps.example.com/?n=[1-36]'")
    operator.repeat(show, " avoided")
    stop(operator, "blog-1", "3001", broken_host)
    operator["blog-1"].run('kill "$(cat broken.pid)"')

    start_app(operator, "blog-1", 3001)
    for old, new in ((3000, 3001), (3001, 3000)):
        with writes_succeed(operator, "blog", ending_with=f"port {new}"):
            previous, running = running, connect(new)
            stop(operator, "blog-1", str(old), previous)


def deploy_with_the_sdk(operator: Operator, guide: Guide) -> None:
    operator.run(guide.next("invite host"))
    address = operator["orders-1"].address
    program = (EXAMPLE / "server.py").read_text()
    operator.save("orders-1", "server.py", program.replace("10.0.0.5", address))
    operator.run(guide.next("chmod"))
    operator.run(guide.next("> join-token"))
    blue = start(operator, guide.next("orders-blue"), "blue")
    operator.wait_until_served({"orders.apps.example.com": "hello from orders-blue"})
    with writes_succeed(operator, "orders", ending_with="orders-green"):
        start(operator, guide.next("orders-green"), "green")
        operator.repeat(guide.next("hosts show"), " healthy")
        stop(operator, "orders-1", "blue", blue)
