"""Follows the guide to an app for each customer, with the example backend's real packages."""

import re
import time
from dataclasses import replace

import pytest

from tests.support.api.generated_client import GENERATOR
from tests.support.deploys import add_deploy_files, add_release, install_django
from tests.support.gateway import wait_until
from tests.support.guide_packages import without_systemd
from tests.support.guide_shell import fill, run_failing
from tests.support.guides import EXTERNAL_MARKS, Command, Guide, Operator, follow
from tests.support.internet import COMMAND_TIMEOUT, Job
from tests.support.paths import REPO
from tests.support.third_party import install_in_venv

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze")]

BACKEND = "infra/examples/onboarding/backend.py"
DOMAIN = "shop.example.org"
REPORT_SECONDS = 15
"""How long it takes until a lost host would be reported."""
HOSTNAME = "acme.apps.example.com"
HOST_UNIT = "smartgw-host@c1001"


def test_a_customer_from_the_first_day_to_the_last(operator: Operator) -> None:
    operator.install()
    machine = operator.internet.add_systemd_machine("apps-1")
    install_django(machine)
    add_deploy_files(operator, machine, "c1001")
    add_release(machine, "/srv/releases/v1")
    add_release(machine, "/srv/releases/v2")
    add_release(machine, "/srv/releases/v3", fault="errors")
    with follow("guides/app-per-customer.md") as guide:
        operator.run(guide.next("tokens create"))
        api_token = operator.token
        operator.repeat(guide.next("login"), "Logged in")
        onboarding = [guide.next(step) for step in ("tenants create", "apps create", "invite host")]
        for command in onboarding:
            operator.run(command)
        for step in ("useradd", "mkdir", "ln -s", "systemctl enable"):
            operator.run(guide.next(step))
        host = guide.next("--listen")
        operator.run(host)
        operator.wait_until_served({HOSTNAME: "v1"})
        deploy = guide.next("deploy.sh")
        operator.run(deploy)
        assert operator.get(HOSTNAME) == "v2"
        run_failing(operator, fill(deploy, "v2", "v3 --deploy-timeout 5s"))
        assert operator.get(HOSTNAME) == "v2"

        backend = start_backend(operator, guide, api_token)
        wait_until(lambda: "CNAME" in backend.output, COMMAND_TIMEOUT, lambda: backend.output)
        (target,) = re.findall(rf"c1001: create {DOMAIN} CNAME (\S+)", backend.output)
        operator.internet.add_record(DOMAIN, "CNAME", f"{target}.")
        operator.repeat(guide.next("domains check"), "is live")
        backend.wait_for(f"c1001: {DOMAIN} is live")
        assert operator.get(DOMAIN) == "v2"
        assert "acme" in operator.run(guide.next("apps list"))
        assert DOMAIN in operator.run(guide.next("domains list"))

        operator.run(guide.next("suspend"))
        wait_until(lambda: "app_suspended" in operator.get(DOMAIN))
        machine.run(f"systemctl kill --signal KILL {HOST_UNIT} && systemctl stop {HOST_UNIT}")
        operator.repeat(Command("smartgw hosts", "gw-1"), "unhealthy")
        time.sleep(REPORT_SECONDS)
        assert_no_alert(operator)
        machine.run(f"systemctl start {HOST_UNIT}")
        operator.repeat(Command("smartgw hosts", "gw-1"), " healthy")
        operator.run(guide.next("resume"))
        operator.wait_until_served({DOMAIN: "v2"})
        operator.run(guide.next("suspend"))
        (token_id,) = re.findall(r"(join-\w+) .*acme", operator.run(guide.next("smartgw tokens")))
        revocation = guide.next("tokens revoke")
        operator.run(replace(revocation, line=revocation.line.replace("JOIN_ID", token_id)))
        operator.repeat(Command("smartgw hosts", "gw-1"), " revoked ")
        operator.run(guide.next("apps delete"))
        operator.run(guide.next("tenants delete"))

    # The former customer's host is still running, and their DNS record still exists.
    for command in onboarding:
        operator.run(replace(command, line=command.line.replace("c1001", "c1002")))
    operator.start_app("apps-2")
    next_host = without_systemd(Command(host.line.replace("c1001", "c1002"), "apps-2"))
    operator.start(next_host).wait_for(f"https://{HOSTNAME}")
    assert {operator.get(HOSTNAME) for _ in range(20)} == {"apps-2"}
    assert operator.get(DOMAIN) not in ("v2", "apps-2")
    assert "acme" not in operator.type("backend", "smartgw apps list --label customer=c1001")
    assert_no_alert(operator)


def assert_no_alert(operator: Operator) -> None:
    status = operator.type("gw-1", "smartgw status")
    assert not re.search(r"problems\.md#(app|hosts?)_", status), status


def start_backend(operator: Operator, guide: Guide, api_token: str) -> Job:
    """Simulated machines reach no package index, so their packages are installed from outside."""
    machine = operator["backend"]
    home = machine.disk / "home"
    operator.save("backend", BACKEND, (REPO / BACKEND).read_text())
    operator.run(guide.next("venv"))
    install_in_venv(home / "venv/bin/python", GENERATOR, "standardwebhooks==1.4.2")
    machine.run(f'sed -i "1s|{home}|$PWD|" venv/bin/openapi-python-client')
    machine.env["SSL_CERT_FILE"] = str(operator.internet.trust)
    operator.run(guide.next("openapi-python-client generate"))
    install_in_venv(home / "venv/bin/python", home / "smart-gateway-client")
    webhook = guide.next("webhooks create")
    output = operator.run(replace(webhook, line=webhook.line.replace("10.0.0.7", machine.address)))
    (secret,) = re.findall(r"whsec_\S+", output)
    command = guide.next(BACKEND)
    line = command.line.replace("=API_TOKEN", f"={api_token}").replace("=SECRET", f"={secret}")
    return operator.start(replace(command, line=line))
