"""`smartgw host docker` and the Compose example, with a real engine.

Run with `-s` to see the measurements.
"""

import http.client
import json
import re
import shutil
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import partial

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.machines.internet import Job
from tests.support.paths import REPO
from tests.support.release.image import IMAGE, image_archive
from tests.support.services.docker_engine import APP_IMAGE, Engine, install_compose, run_engine

pytestmark = [pytest.mark.external, pytest.mark.timeout(900)]

SHOP = {"app": "shop"}
COMPOSE_FILE = REPO / "infra/docker/compose.yaml"
WORKERS = 2
TIMEOUT = 120.0
PATHS_FILE = """
services:
  gateway:
    command: >-
      init --domain apps.localhost --address gateway --token-store /tokens
      --agent-hostname www.shop.example
  shop:
    hostname: web
    labels:
      smartgw.hostnames: www.shop.example
  api:
    image: nginx:alpine
    hostname: api
    command: [sh, -c, "httpd -p 81 -h / && exec /app"]
    labels:
      smartgw.app: shop
      smartgw.port: "80"
      smartgw.path: /api
      smartgw.strip-path: "true"
      smartgw.admin.port: "81"
      smartgw.admin.path: /admin
      smartgw.admin.strip-path: "true"
      smartgw.admin.policy: office
  vault:
    image: smartgw
    hostname: vault
    working_dir: /etc
    healthcheck: { disable: true }
    volumes: ["./cert.pem:/cert.pem:ro"]
    entrypoint:
      - python
      - -c
      - |
        import http.server, ssl
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("/cert.pem")
        server = http.server.ThreadingHTTPServer(("", 8443), http.server.SimpleHTTPRequestHandler)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.serve_forever()
    labels:
      smartgw.app: shop
      smartgw.port: "8443"
      smartgw.https: "true"
      smartgw.path: /vault
      smartgw.strip-path: "true"
  login:
    image: nginx:alpine
"""


@dataclass
class Load:
    """The outcomes of requests: the name of the container that responded, or the error."""

    outcomes: list[str] = field(default_factory=list)

    @property
    def failures(self) -> Counter[str]:
        return Counter(outcome for outcome in self.outcomes if outcome.startswith("error"))

    def wait_for(self, *names: str) -> None:
        """Wait until these containers, and no others, serve a long run of new requests."""
        start = len(self.outcomes)
        length = 20 * len(names)
        wait_until(
            lambda: (
                len(self.outcomes) >= start + length and set(self.outcomes[-length:]) == set(names)
            ),
            timeout=TIMEOUT,
            description=lambda: Counter(self.outcomes[start:]),
        )


class Client:
    """Sends HTTPS requests to the engine's machine, and verifies the certificates."""

    def __init__(self, engine: Engine, domain: str, root: str) -> None:
        self._machine = engine.machine
        self._domain = domain
        self._context = ssl.create_default_context(cadata=root)

    def request(self, app: str, method: str = "GET", path: str = "/") -> str:
        """Return the name of the container that responded, or a text that starts with "error"."""
        hostname = f"{app}.{self._domain}"
        try:
            with self._machine.network.inside():
                plain = socket.create_connection((self._machine.address, 443), timeout=30)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with plain, closing(http.client.HTTPConnection(hostname)) as connection:
                connection.sock = self._context.wrap_socket(plain, server_hostname=hostname)
                connection.request(method, path if method == "GET" else "/cgi-bin/write")
                response = connection.getresponse()
                body = response.read().decode().strip()
        except (OSError, http.client.HTTPException) as error:
            return f"error: {error!r}"
        return body if response.status == 200 else f"error: {method} {response.status} {body}"

    def wait_for(self, app: str, *names: str) -> None:
        """Wait until each of these containers has served a request."""
        seen: Counter[str] = Counter()

        def all_seen() -> bool:
            seen.update(self.request(app) for _ in names)
            return seen.keys() >= set(names)

        wait_until(all_seen, timeout=TIMEOUT, description=lambda: seen)

    @contextmanager
    def load(self, app: str) -> Iterator[Load]:
        """Send reads and writes, slowly enough to stay below the default rate limit."""
        load = Load()
        done = threading.Event()

        def send(method: str) -> None:
            while not done.wait(0.04):
                load.outcomes.append(self.request(app, method))

        threads = [threading.Thread(target=send, args=(method,)) for method in ("GET", "POST")]
        for thread in threads:
            thread.start()
        try:
            yield load
        finally:
            done.set()
            for thread in threads:
                thread.join()
        print(f"\n{len(load.outcomes)} requests, {load.failures.total()} failed")


class Site:
    """An installation and an agent on the engine's machine."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        options = f"--domain apps.test --address {engine.machine.address} --workers {WORKERS}"
        init = engine.start(f"smartgw init {options} --foreground")
        init.wait_for("smartgw invite host")
        self.client = Client(engine, "apps.test", engine.run("smartgw certs root"))
        self.token = self.invite("shop*")
        self.agent = self.start_agent()

    def invite(self, pattern: str) -> str:
        output = self.engine.run(f"smartgw invite host --docker --app '{pattern}' --json")
        return str(json.loads(output)["join"])

    def start_agent(self) -> Job:
        command = f"smartgw host docker --join {self.token}"
        return self.engine.start(f"echo $$ > agent.pid && exec {command}")

    def kill_agent(self) -> None:
        self.engine.run("kill -9 $(cat agent.pid)")
        self.agent.process.wait()

    def status(self) -> str:
        return " ".join(self.engine.run("smartgw status; true").split())


@pytest.fixture(scope="class")
def shared_site() -> Iterator[Site]:
    with run_engine(live_restore=True) as engine:
        yield Site(engine)


@pytest.fixture
def site(shared_site: Site) -> Iterator[Site]:
    yield shared_site
    shared_site.engine.remove_containers()


class TestAgent:
    def test_start_scale_replace_and_stop_under_load(self, site: Site) -> None:
        engine = site.engine
        engine.start_container("old-1", SHOP)
        site.client.wait_for("shop", "old-1")
        with site.client.load("shop") as load:
            for name in ("old-2", "old-3"):
                engine.start_container(name, SHOP)
            load.wait_for("old-1", "old-2", "old-3")
            engine.run("docker restart old-1")
            load.wait_for("old-1", "old-2", "old-3")
            for number in (1, 2, 3):
                engine.start_container(f"new-{number}", {**SHOP, "version": "2"})
                engine.run(f"docker stop old-{number} && docker rm old-{number}")
            load.wait_for("new-1", "new-2", "new-3")
            engine.run("docker stop new-2 new-3")
            load.wait_for("new-1")
        assert not load.failures
        engine.run("docker stop new-1")
        assert site.client.request("shop").startswith("error")

    def test_problems_are_reported_and_affect_no_other_container(self, site: Site) -> None:
        site.engine.start_container("typo", {**SHOP, "prot": "80"})
        site.engine.start_container("intruder", {"app": "bank"})
        site.engine.start_container("good", SHOP)
        site.client.wait_for("shop", "good")
        for text in ("did you mean smartgw.port?", "container intruder"):
            site.agent.wait_for(text)
            wait_until(lambda: text in site.status(), description=site.status)  # noqa: B023
        assert site.client.request("bank").startswith("error")

    def test_traffic_continues_while_the_daemon_is_down(self, site: Site) -> None:
        site.engine.start_container("before", SHOP)
        site.client.wait_for("shop", "before")
        with site.client.load("shop") as load:
            site.engine.stop_daemon()
            site.agent.wait_for("known containers are still served")
            time.sleep(61)  # the length of the outage
            load.wait_for("before")
            site.engine.start_daemon()
            site.engine.start_container("after", SHOP)
            load.wait_for("before", "after")
        assert not load.failures

    def test_traffic_resumes_after_the_agent_restarts(self, site: Site) -> None:
        site.engine.start_container("before", SHOP)
        site.client.wait_for("shop", "before")
        site.kill_agent()
        site.engine.start_container("meanwhile", SHOP)
        site.agent = site.start_agent()
        site.client.wait_for("shop", "before", "meanwhile")

    def test_200_containers_share_the_tunnels(self, site: Site) -> None:
        engine = site.engine
        apps = {f"shop{a}": [f"shop{a}-{n}" for n in range(10)] for a in range(20)}

        def wait_for_all(since: str) -> None:
            started_at = time.monotonic()
            for app, names in apps.items():
                site.client.wait_for(app, *names)
            print(f"\nAll had served a request {time.monotonic() - started_at:.1f} s after {since}")
            started_at = time.monotonic()
            for app, names in apps.items():
                site.client.wait_for(app, *names)
            print(f"The same check then took {time.monotonic() - started_at:.1f} s")

        def connections(condition: str) -> int:
            output = engine.run(f"ss -Htnp state established '{condition}'")
            return output.count(f"pid={engine.run('cat agent.pid')},")

        for app, names in apps.items():
            engine.run(
                f"echo {' '.join(names)} | tr ' ' '\\n' | xargs -P 2 -I NAME "
                f"docker run -d --name NAME --hostname NAME -l smartgw.app={app} {APP_IMAGE}"
            )
        wait_for_all("the last container started")
        tunnels = connections("( dport = :443 or dport = :8443 )")
        memory = engine.run("grep VmRSS /proc/$(cat agent.pid)/status")
        print(f"{tunnels} tunnels, {connections('dport = :80')} other connections, {memory}")
        assert tunnels == WORKERS

        site.kill_agent()
        site.agent = site.start_agent()
        wait_for_all("the agent was restarted")


@pytest.fixture
def compose_engine() -> Iterator[Engine]:
    """An engine with the example's file, and local images under the names that the file uses."""
    archive = image_archive()
    with run_engine() as engine:
        shutil.copy(COMPOSE_FILE, engine.machine.disk / "home")
        engine.run(f"docker load --input {archive} && docker tag {IMAGE} smartgw")
        for image in re.findall(r"image: (\w+:\w+)", COMPOSE_FILE.read_text()):
            engine.run(f"docker tag {APP_IMAGE} {image}")
        yield engine
        print(engine.run(f"{install_compose()} logs"))


def test_the_compose_example_serves_two_apps_over_https(compose_engine: Engine) -> None:
    engine = compose_engine
    compose = install_compose()

    def hostnames(app: str) -> list[str]:
        inspect = "xargs docker inspect -f '{{.Config.Hostname}}'"
        return engine.run(f"{compose} ps -q {app} | {inspect}").split()

    def wait_for_apps() -> None:
        for app in ("shop", "blog"):
            client.wait_for(app, *hostnames(app))

    engine.run(f"{compose} up -d")
    root = engine.run(f"{compose} exec -T gateway smartgw certs root")
    client = Client(engine, "apps.localhost", root)
    wait_for_apps()

    with client.load("shop") as load:
        engine.run(f"docker restart $({compose} ps -q shop)")
        load.wait_for(*hostnames("shop"))
    assert not load.failures

    engine.run(f"{compose} up -d --scale shop=3")
    assert len(hostnames("shop")) == 3
    wait_for_apps()

    # An agent in a container cannot reach a container on another network until it joins it.
    engine.run("docker network create private")
    engine.start_container("wiki", {"app": "wiki"}, "--network private")
    engine.start(f"{compose} logs -f agent").wait_for("container to the network 'smartgw'")
    engine.run(f"docker network connect private $({compose} ps -q agent)")
    client.wait_for("wiki", "wiki")

    print(engine.run(f"{compose} logs"))  # which also checks them for tracebacks
    engine.run(f"{compose} down && {compose} up -d --wait")
    wait_for_apps()


def test_compose_services_share_a_hostname(compose_engine: Engine) -> None:
    """Paths, policies, several ports and HTTPS, in an override of the example."""
    engine = compose_engine
    compose = install_compose()
    home = engine.machine.disk / "home"
    (home / "compose.override.yaml").write_text(PATHS_FILE)
    engine.run(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=vault -keyout key.pem -out cert.pem"
        " && cat key.pem >> cert.pem && chmod 644 cert.pem"
    )
    engine.run(f"{compose} up -d")
    smartgw = f"{compose} exec -T gateway smartgw"
    get_root = f"{smartgw} certs root www.shop.example || true"
    wait_until(lambda: "BEGIN" in engine.run(get_root), timeout=TIMEOUT)
    client = Client(engine, "shop.example", engine.run(get_root))

    def expect(path: str, start: str) -> None:
        request = partial(client.request, "www", path=path)
        wait_until(lambda: request().startswith(start), timeout=TIMEOUT, description=request)

    def set_office(command: str, **plugin: object) -> None:
        policy = json.dumps({"plugins": [plugin]})
        engine.run(f"echo '{policy}' | {smartgw} policies {command} -f -")

    expect("/", "web")
    expect("/api/", "api")
    expect("/vault/hostname", "vault")
    expect("/admin/", "error: GET 503")
    set_office("create office", ip_filter={"allow": ["192.0.2.0/24"]})
    expect("/admin/", "error: GET 403")
    set_office("set office --force", forward_auth={"url": "http://login/"})
    expect("/admin/", "error: GET 503")
    engine.run("docker network connect --alias login smartgw_gateway smartgw-login-1")
    expect("/admin/app", "#!/bin/sh")

    engine.run(f"{compose} rm --stop --force api")
    expect("/api/", "error: GET 503")
    assert client.request("www") == "web"
    (home / "compose.override.yaml").write_text(PATHS_FILE.replace("/api", "/v2"))
    engine.run(f"{compose} up -d api")
    expect("/v2/", "api")
    expect("/api/", "error: GET 404")

    engine.run(f"{compose} rm --stop --force api && {smartgw} apps rules delete shop --force")
    expect("/vault/hostname", "vault")
    expect("/v2/", "error: GET 404")
