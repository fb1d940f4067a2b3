"""Follows the nginx and Traefik guides, and compares the gateway with the real proxies."""

import json
from dataclasses import dataclass, replace
from urllib.parse import urljoin

import pytest

from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.protocol.addresses import parse_address
from tests.support.apps import echo_backend
from tests.support.gateways.gateway import wait_until
from tests.support.guides.guide_shell import run_failing
from tests.support.guides.reader import MARKS, Command, Guide, Operator, documented_commands, follow
from tests.support.machines.internet import Job
from tests.support.processes.servers import find_binary

pytestmark = MARKS

HOSTNAME = "shop.example.com"
SITE = f"https://{HOSTNAME}"
OFFICE = "10.18.0.200"
BACKENDS = {"10.0.0.21": "10.18.0.121", "10.0.0.22": "10.18.0.122", "10.0.0.31": "10.18.0.131"}
FORWARDED_HEADERS = ("host", "x-real-ip", "x-forwarded-for", "x-forwarded-proto")
NGINX_CONF = """\
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
    uwsgi_temp_path tmp; scgi_temp_path tmp;
    include shop.conf;
}
"""
TRAEFIK_OPTIONS = (
    "--global.checknewversion=false --providers.file.filename=dynamic.yaml "
    "--entrypoints.web.address=:80 --entrypoints.websecure.address=:443 "
    "--entrypoints.websecure.asdefault --entrypoints.websecure.http.tls.certresolver=ca "
    "--certificatesresolvers.ca.acme.httpchallenge.entrypoint=web "
    "--certificatesresolvers.ca.acme.email=ops@example.com"
)


@dataclass(frozen=True)
class Outcome:
    """What the client and, for a successful request, the backend observed."""

    status: int
    location: str
    hsts: str
    encoding: str = ""
    backend_request: object = None


class Migration:
    """A gateway, the backends, and the machine `old` for the proxy that is being replaced."""

    def __init__(self, operator: Operator, guide: Guide) -> None:
        self.operator = operator
        self.guide = guide
        operator.install()
        operator.internet.add_record(HOSTNAME, "A", operator["old"].address)
        operator["laptop"].run(f"ip address add {OFFICE}/24 dev eth0")
        backends = operator["backends"]
        for address in BACKENDS.values():
            backends.run(f"ip address add {address}/24 dev eth0")
        for port in (3000, 8000):
            backends.start(f"python -P {echo_backend.__file__} 0.0.0.0 {port}").wait_for(
                "listening"
            )

    def localize(self, text: str) -> str:
        """Replace the guide's addresses and paths with those of the simulated machines."""
        replacements = BACKENDS | {
            "203.0.113.5": self.operator["old"].address,
            "203.0.113.11": self.operator["gw-1"].address,
            "192.0.2.0/24": f"{OFFICE}/32",
            f"/etc/letsencrypt/live/{HOSTNAME}/": "",
        }
        for documented, actual in replacements.items():
            text = text.replace(documented, actual)
        return text

    def save(self, machine: str, name: str) -> None:
        self.operator.save(machine, name, self.localize(self.guide.file(name)))

    def run(self, fragment: str) -> str:
        command = self.guide.next(fragment)
        return self.operator.run(replace(command, line=self.localize(command.line)))

    def curl(self, proxy: str, arguments: str) -> Command:
        resolve = f"--resolve {HOSTNAME}:443:{self.operator[proxy].address}"
        return Command(f"curl -sS {resolve} {arguments}", "laptop")

    def wait_for(self, proxy: str) -> None:
        self.operator.repeat(self.curl(proxy, SITE), '"target"')

    def request(self, proxy: str, target: str, options: str = "") -> Outcome:
        arguments = f"-i --compressed -H Accept-Encoding:gzip -H Expect: {options} '{SITE}{target}'"
        head, _, body = self.operator.run(self.curl(proxy, arguments)).partition("\n\n")
        status_line, *lines = head.lower().splitlines()
        headers = dict(line.split(": ", 1) for line in lines)
        outcome = Outcome(
            status=int(status_line.split()[1]),
            location=urljoin(SITE, headers.get("location", "")),
            hsts=headers.get("strict-transport-security", ""),
        )
        if outcome.status != 200:
            return outcome
        received = json.loads(body)
        received["headers"] = {name: received["headers"][name] for name in FORWARDED_HEADERS}
        return replace(outcome, encoding=headers["content-encoding"], backend_request=received)

    def assert_same(self, status: int, target: str, options: str = "") -> None:
        before = self.request("old", target, options)
        assert before.status == status
        assert self.request("gw-1", target, options) == before

    def statuses(self, target: str) -> list[int]:
        """Return the status from the old proxy and from the gateway."""
        return [self.request(proxy, target).status for proxy in ("old", "gw-1")]

    def compare(self, admin_status: int = 403) -> None:
        """Follow step 4, and also compare the headers and what the backends receive."""
        self.wait_for("gw-1")
        self.save("laptop", "check.sh")
        self.run("before.txt")
        self.run("after.txt")
        assert self.run("diff") == ""
        results = self.operator["laptop"].run("cat after.txt").replace(" \n", "\n")
        expected = self.guide.text.replace(f"403 {SITE}/admin", f"{admin_status} {SITE}/admin")
        assert f"```text\n{results}```" in expected
        assert "admin" in self.run("smartgw explain").replace("/admin/users", "")

        self.assert_same(200, "/cart?item=a%20b", "-H X-Real-IP:192.0.2.1")
        self.assert_same(200, "/api/orders?page=2", "-d item=7")
        self.assert_same(301, "/sale?ref=mail")
        self.operator.repeat(Command("curl -sS https://shop.apps.example.com", "laptop"), "target")

    def switch_dns(self) -> None:
        """Follow step 5, after which the gateway must serve the site with its own certificate."""
        internet = self.operator.internet
        issued = internet.count_certificates(HOSTNAME)
        internet.add_record(HOSTNAME, "A", self.operator["gw-1"].address, replace=True)
        self.operator["old"].power_off()
        self.run("certs renew")
        wait_until(lambda: internet.count_certificates(HOSTNAME) > issued, timeout=120)
        assert "uploaded" not in self.operator.repeat(self.guide.next("certs show"), " valid")
        self.operator.repeat(self.guide.next("smartgw status"), "1 of 1 ready")
        assert '"target"' in self.operator.get(HOSTNAME)
        assert " 308 " in self.operator["laptop"].run(f"curl -si http://{HOSTNAME}/")


def commands_before(guide: Guide, heading: str) -> int:
    """Return the number of commands that precede a section."""
    return len(list(documented_commands(guide.text.partition(heading)[0])))


@pytest.mark.needs("nginx")
def test_migrate_from_nginx(operator: Operator) -> None:
    chain, key = operator.internet.issue_certificate(HOSTNAME)
    for machine in ("gw-1", "old"):
        operator.save(machine, "fullchain.pem", chain)
        operator.save(machine, "privkey.pem", key)

    with follow("start/migrate-from-nginx.md") as guide:
        del guide.remaining[commands_before(guide, "## Share a machine") :]
        migration = Migration(operator, guide)
        migration.save("old", "shop.conf")
        operator.save("old", "nginx.conf", NGINX_CONF)
        operator["old"].start(f'{find_binary("nginx")} -p "$HOME" -c nginx.conf -e stderr')
        migration.wait_for("old")

        migration.save("gw-1", "shop.toml")
        migration.run("smartgw apply")
        migration.run("certs upload")
        migration.run("rm")
        migration.compare()

        migration.assert_same(403, "/admin/users")
        migration.assert_same(200, "/admin/users", f"--interface {OFFICE}")
        migration.assert_same(200, "/apidocs")
        migration.assert_same(413, "/", "--http1.1 -X POST -H Content-Length:10485761")
        assert migration.statuses("/api") == [301, 200]
        assert migration.statuses("//admin/users") == [403, 400]

        migration.switch_dns()


@pytest.mark.needs("nginx")
def test_share_a_machine_with_nginx_and_then_switch(operator: Operator) -> None:
    gateway = operator["gw-1"]
    nginx = f'{find_binary("nginx")} -p "$HOME" -c nginx.conf -e stderr'
    # Only a master process can reload.
    main_file = NGINX_CONF.replace("master_process off", "user root").replace("shop", "sites/*")
    operator.save("gw-1", "nginx.conf", main_file)
    operator.save("gw-1", "sites/old.conf", "server { listen 80; listen 443; return 200 nginx; }")
    operator.internet.add_record("*.apps.example.com", "A", gateway.address)
    operator.start_app("gw-1")

    def start_nginx() -> Job:
        job = gateway.start(nginx)
        operator.repeat(Command(f"curl -sS http://{gateway.address}/", "laptop"), "nginx")
        return job

    def signal_nginx(command: Command) -> None:
        operator.run(replace(command, line=command.line.replace("nginx", nginx)))

    def wait_for_apps(port: int) -> None:
        for app, page in (("trial", "gw-1"), ("remote", "home")):
            curl = f"curl -fsS -m 5 https://{app}.apps.example.com:{port}/"
            operator.repeat(Command(curl, "laptop"), page)

    old_proxy = start_nginx()
    init = Command("smartgw init --domain apps.example.com", "gw-1")
    assert "/.well-known/" in run_failing(operator, init)

    with follow("start/migrate-from-nginx.md") as guide:
        del guide.remaining[: commands_before(guide, "## Share a machine")]
        reload = guide.next("reload")
        # The reader has skipped the nginx file, so `init` must say what is missing.
        operator.start(guide.next("smartgw init")).wait_for("port_taken")
        operator.save("gw-1", "sites/smartgw.conf", guide.file("smartgw.conf"))
        signal_nginx(reload)
        challenge = "http://trial.apps.example.com/.well-known/acme-challenge/none"
        operator.repeat(Command(f"curl -si {challenge}", "laptop"), " 404 ")
        # The command is refused while the gateway's own retry is in progress.
        renew = "smartgw certs renew trial.apps.example.com && echo renewal accepted"
        operator.repeat(Command(renew, "gw-1"), "renewal accepted")
        operator.repeat(guide.next("curl"), "gw-1")
        operator.start_app("home")
        operator.type("gw-1", "smartgw invite host --app remote")
        operator.type("home", "smartgw host http://127.0.0.1:3000 --join TOKEN")
        wait_for_apps(4443)

        stop, switch = guide.next("stop"), guide.next("set-address")
        assert "already in use" in run_failing(operator, switch)
        repeated = replace(init, line=f"{init.line} --port http=80 --port https=443")
        assert switch.line in " ".join(run_failing(operator, repeated).split())
        signal_nginx(stop)
        old_proxy.finish()
        operator.run(switch)
        operator.repeat(guide.next("curl"), "gw-1")
        wait_for_apps(443)

        gateway.power_off()
        gateway.power_on()
        operator.start_app("gw-1")
        gateway.start("smartgw run")
        wait_for_apps(443)
        invitation = json.loads(gateway.run("smartgw invite host --app new --json 2>/dev/null"))
        urls = JoinToken.parse(invitation["join"]).urls
        assert {parse_address(url).port for url in urls} == {443, 8443}

        operator.run(guide.next("set-address"))
        start_nginx()
        wait_for_apps(4443)


@pytest.mark.needs("traefik", "jq")
def test_migrate_from_traefik(operator: Operator) -> None:
    with follow("start/migrate-from-traefik.md") as guide:
        migration = Migration(operator, guide)
        migration.save("old", "dynamic.yaml")
        ca = f"--certificatesresolvers.ca.acme.caserver={operator.internet.pebble.directory}"
        operator["old"].start(f"traefik {TRAEFIK_OPTIONS} {ca}")
        migration.wait_for("old")

        migration.save("gw-1", "shop.toml")
        migration.run("smartgw apply")
        operator.save("gw-1", "acme.json", operator["old"].run("cat acme.json"))
        for fragment in ("acme.json", ".certificate", ".key", "certs upload", "rm"):
            migration.run(fragment)

    # The page refers to the nginx guide for the remaining steps.
    with follow("start/migrate-from-nginx.md") as guide:
        del guide.remaining[commands_before(guide, "## Share a machine") :]
        del guide.remaining[: commands_before(guide, "## 4. Compare the responses")]
        migration.guide = guide
        migration.compare(admin_status=401)

        migration.assert_same(401, "/admin/users", "-u ann:wrong")
        migration.assert_same(200, "/admin/users", "-u ann:sesame")
        assert migration.statuses("/administrator") == [401, 200]
        migration.switch_dns()
