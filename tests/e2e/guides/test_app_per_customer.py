"""Follows the guide to an app for each customer, with the example backend."""

import re
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.deploys import add_deploy_files, add_release, install_django
from tests.support.guides.guide_packages import without_systemd
from tests.support.guides.guide_shell import fill, run_failing
from tests.support.guides.reader import EXTERNAL_MARKS, Command, Guide, Operator, follow
from tests.support.machines.internet import Job
from tests.support.paths import REPO
from tests.support.processes.third_party import install_in_venv

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze")]

BACKEND = "infra/examples/onboarding/backend.py"
DOMAIN = "shop.example.org"
WWW = f"www.{DOMAIN}"
API = "https://api.apps.example.com"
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
    with follow("customers/app-per-customer.md") as guide:
        operator.run(guide.next("tokens create"))
        set_up_backend(operator, guide)
        onboarding = [guide.next("sign-up"), guide.next("invite-host")]
        for command in onboarding:
            operator.run(command)
        assert_sign_up_overwrites_nothing(operator, onboarding[0])
        for step in ("useradd", "mkdir", "ln -s", "systemctl enable"):
            operator.run(guide.next(step))
        host = guide.next("--install")
        operator.run(host)
        operator.wait_until_served({HOSTNAME: "v1"})
        deploy = guide.next("deploy.sh")
        operator.run(deploy)
        assert operator.get(HOSTNAME) == "v2"
        run_failing(operator, fill(deploy, "v2", "v3 --deploy-timeout 5s"))
        assert operator.get(HOSTNAME) == "v2"

        listener = start_listener(operator, guide)
        for step in ("add-domain", "add-www"):
            output = operator.run(guide.next(step))
            ((name, target),) = re.findall(r"c1001: create (\S+) CNAME (\S+)", output)
            operator.internet.add_record(name, "CNAME", f"{target}.")
        for name in (DOMAIN, WWW):
            operator.repeat(guide.next(f"acme {name}"), "is live")
            listener.wait_for(f"c1001: {name} is live")
        assert operator.get(DOMAIN) == "v2"
        redirect = f"curl -sS -o /dev/null -w '%{{redirect_url}}' https://{WWW}/cart"
        assert operator.type("laptop", redirect).strip() == f"https://{DOMAIN}/cart"
        shown = operator.run(guide.next("show"))
        assert all(text in shown for text in ("app acme is live", WWW)), shown

        operator.run(guide.next("create-token"))
        whoami = f"curl -sS -H 'Authorization: Bearer {operator.token}' {API}/api/v3/whoami"
        assert '"tenants":["c1001"]' in operator.type("laptop", whoami)
        period = f"{datetime.now(UTC) - timedelta(days=1):%F} {datetime.now(UTC):%F}"
        bill = fill(guide.next("bill"), "2027-01-01 2027-01-31", period)
        operator.repeat(bill, f"c1001: {DOMAIN} had ")
        machine.run("systemctl stop c1001@3001")
        operator.repeat(Command(f"curl -sS https://{DOMAIN}/", "laptop"), "error")
        operator.repeat(guide.next("outages"), "c1001: down from")
        machine.run("systemctl start c1001@3001")
        operator.wait_until_served({DOMAIN: "v2"})

        operator.run(guide.next("pause"))
        wait_until(lambda: "domain_paused" in operator.get(DOMAIN))
        assert operator.get(HOSTNAME) == "v2"
        operator.run(guide.next("resume"))
        operator.wait_until_served({DOMAIN: "v2"})
        operator.run(guide.next("suspend"))
        operator.run(onboarding[0])
        wait_until(lambda: "app_suspended" in operator.get(DOMAIN))
        machine.run(f"systemctl kill --signal KILL {HOST_UNIT} && systemctl stop {HOST_UNIT}")
        time.sleep(REPORT_SECONDS)
        assert_no_alert(operator)
        machine.run(f"systemctl start {HOST_UNIT}")
        operator.repeat(Command("smartgw hosts", "gw-1"), " healthy")
        operator.run(guide.next("reinstate"))
        operator.wait_until_served({DOMAIN: "v2"})
        operator.run(guide.next("delete"))
        assert '"status":401' in operator.type("laptop", whoami)
        assert DOMAIN in operator.run(bill)

    # The former customer's host is still running, and their DNS record still exists.
    for command in onboarding:
        operator.run(replace(command, line=command.line.replace("c1001", "c1002")))
    operator.start_app("apps-2")
    # An ID that lacks the token's prefix gets it.
    next_host = without_systemd(Command(host.line.replace("c1001", "web"), "apps-2"))
    operator.start(next_host).wait_for(f"https://{HOSTNAME}")
    assert "c1002web" in operator.type("gw-1", "smartgw hosts")
    assert {operator.get(HOSTNAME) for _ in range(20)} == {"apps-2"}
    assert operator.get(DOMAIN) not in ("v2", "apps-2")
    shown = operator.type("backend", "python3 backend.py show c1001")
    assert "suspended or deleted" in shown
    assert "acme" not in shown
    assert_no_alert(operator)


def assert_sign_up_overwrites_nothing(operator: Operator, sign_up: Command) -> None:
    operator.type("gw-1", "smartgw apps set acme --budget day=987654")
    operator.type("gw-1", "smartgw tenants set c1001 --apps 876")
    operator.run(sign_up)
    rival = sign_up.line.replace("c1001", "c2001")
    assert "another customer has the name acme" in operator.type("backend", f"{rival} 2>&1 || true")
    assert "987654" in operator.type("gw-1", "smartgw apps show acme --json")
    assert re.search(r'"apps": ?876', operator.type("gw-1", "smartgw tenants show c1001 --json"))


def assert_no_alert(operator: Operator) -> None:
    status = operator.type("gw-1", "smartgw status")
    assert not re.search(r"problems\.md#(app|hosts?)_", status), status


def set_up_backend(operator: Operator, guide: Guide) -> None:
    """Each command has its own shell, so the variables go into the machine's environment."""
    operator.save("backend", "backend.py", (REPO / BACKEND).read_text())
    _, *variables = guide.next("export").line.replace("=TOKEN", f"={operator.token}").split()
    operator["backend"].env.update(variable.split("=") for variable in variables)
    operator["backend"].env["SSL_CERT_FILE"] = str(operator.internet.trust)


def start_listener(operator: Operator, guide: Guide) -> Job:
    """Simulated machines reach no package index, so their packages are installed from outside."""
    machine = operator["backend"]
    output = operator.run(fill(guide.next("subscribe"), "10.0.0.7", machine.address))
    (secret,) = re.findall(r"whsec_\S+", output)
    operator.run(guide.next("venv"))
    install_in_venv(machine.disk / "home/venv/bin/python", "standardwebhooks==1.4.2")
    command = guide.next("listen")
    return operator.start(replace(command, line=command.line.replace("=SECRET", f"={secret}")))
