"""Follows the guide to previews. tests/e2e/hosts/test_preview_backend.py lets one sleep."""

import re
from dataclasses import replace

from tests.support.gateways.gateway import wait_until
from tests.support.guides.previews import CREATE_REPOSITORY
from tests.support.guides.reader import MARKS, Command, Operator, documented_commands, follow
from tests.support.paths import REPO

pytestmark = MARKS

PASSWORD = "correct-horse-battery"


def test_a_branch_gets_a_private_preview_that_its_first_visitor_starts(operator: Operator) -> None:
    operator.install()
    machine = operator["previews-1"]
    machine.run(CREATE_REPOSITORY)
    backend_code = (REPO / "infra/examples/previews/backend.py").read_text()
    operator.save("previews-1", "backend.py", backend_code)
    with follow("apps/previews.md") as guide:
        operator.run(guide.next("tokens create"))
        api = "https://api.apps.example.com"
        operator.repeat(Command(f"smartgw login {api}", "ci-1"), "Logged in")
        settings = guide.file("backend.env").replace("API_TOKEN", operator.token)
        operator.run(guide.next("policies create"), PASSWORD)
        subscribe = guide.next("webhooks create")
        line = subscribe.line.replace("10.0.0.7", machine.address)
        (secret,) = set(re.findall(r"whsec_\S+", operator.run(replace(subscribe, line=line))))
        settings = settings.replace("SIGNING_SECRET", secret)
        operator.save("previews-1", "backend.env", re.sub(r"https://git\..*", "shop", settings))
        operator.run(guide.next("invite host"))
        operator.run(guide.next("mkdir"))
        operator.start(guide.next("host directory")).wait_for("dialing")
        backend = operator.start(guide.next("listen"))
        url = "https://pr-new-cart.apps.example.com/"
        assert url in operator.run(guide.next("deploy"))
        assert "#" in operator.run(guide.next("links create"))

        def status() -> str:
            command = f"curl -s -o /dev/null -w '%{{http_code}}' {url}; true"
            return operator["laptop"].run(command).strip()

        wait_until(lambda: status() == "401", timeout=60, description=status)
        assert "started" not in backend.output
        assert operator["laptop"].run(f"curl -sS -u qa:{PASSWORD} {url}").strip() == "new cart"
        assert "removed pr-new-cart" in operator.run(guide.next("remove"))
    assert "pr-new-cart" not in operator.type("gw-1", "smartgw apps list")

    operator.start_app("ci-1")
    for command in documented_commands(guide.text.partition("## A preview for one CI job")[2]):
        operator.type("ci-1", command.line)
    operator.wait_until_served({"job-42.apps.example.com": "ci-1"})
