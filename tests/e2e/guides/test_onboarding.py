"""The example backend onboards 200 domains while a gateway is killed."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.domains.platform import BASE_DOMAIN, run_platform
from tests.support.gateways.gateway import wait_until
from tests.support.processes.third_party import install_in_venv

pytestmark = [pytest.mark.external, pytest.mark.timeout(1800)]

BACKEND = Path(__file__).parents[3] / "infra/examples/onboarding/backend.py"
CUSTOMERS = {(f"customer{number}", f"shop{number}.example.org") for number in range(200)}


def test_the_backend_learns_when_each_domain_is_live(tmp_path: Path) -> None:
    with run_platform(tmp_path) as platform:
        internet = platform.internet
        gateways = [platform.gateway, platform.add_gateway("gw-2"), platform.add_gateway("gw-3")]
        platform.call("PUT", "/apps/shop", {})
        platform.add_host("host", "shop")
        subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
        python = tmp_path / "venv/bin/python"
        install_in_venv(python, "standardwebhooks==1.4.2")
        wait_until(lambda: platform.visit(f"shop.{BASE_DOMAIN}").works, 120)

        machine = internet.add_machine("backend")
        token = platform.create_token(
            "smartgw tokens create backend --app shop --permission domains"
        )
        endpoint = {"url": f"http://{machine.address}:8000/", "events": ["domain"]}
        webhook = platform.call("POST", "/webhooks", endpoint)
        backend = machine.start(
            f"export SMARTGW_ENDPOINT=https://api.{BASE_DOMAIN} SSL_CERT_FILE={internet.trust}"
            f" SMARTGW_TOKEN={token} WEBHOOK_SECRET={webhook['secret']};"
            f" {python} {BACKEND} listen & xargs -L 1 -P 4 {python} {BACKEND} add-domain; wait",
            stdin="".join(f"{customer} shop {domain}\n" for customer, domain in CUSTOMERS),
        )

        def wait_for(pattern: str, count: int) -> list[tuple[str, ...]]:
            """Wait for this many distinct matches in the backend's output, and return all."""

            def matches() -> list[tuple[str, ...]]:
                assert "Traceback" not in backend.output[:1000], backend.output
                return [match.groups() for match in re.finditer(pattern, backend.output)]

            wait_until(lambda: len(set(matches())) >= count, 600, lambda: backend.output[-3000:])
            return matches()

        records = wait_for(r"create (\S+) CNAME (\S+)\n", len(CUSTOMERS))
        # The victim is the gateway that sends the events. Visitors use another one.
        (sender,) = wait_for(r"([\d.]+) - - .*POST", 1)[-1]
        survivor, _, victim = sorted(gateways, key=lambda gateway: gateway.address == sender)
        assert victim.address == sender
        internet.set_records(f"*.{BASE_DOMAIN}", f"A {survivor.address}")
        for name, target in records:
            internet.set_records(name, f"CNAME {target}.")

        live = r"(\w+): (\S+) is live\n"
        before = len(set(wait_for(live, 30)))
        victim.power_off()
        assert before < len(CUSTOMERS)
        reported = wait_for(live, len(CUSTOMERS))
        print(f"{before} domains were live before the kill; {len(reported)} live events in total")
        assert set(reported) == CUSTOMERS
        assert [domain for _, domain in reported[::-5] if not platform.visit(domain).works] == []
        summary = platform.call("GET", f"/webhooks/{webhook['id']}", gateway=survivor.name)
        assert summary["delivery"]["dropped"] == 0


def test_a_webhook_reaches_only_the_apps_of_its_owner(tmp_path: Path) -> None:
    with run_platform(tmp_path) as platform:
        for tenant in ("acme", "rival"):
            platform.call("PUT", f"/tenants/{tenant}", {})
            platform.call("PUT", f"/apps/{tenant}", {"tenant": tenant})
            platform.call("PUT", f"/apps/{tenant}/domains/{tenant}.example.org", {})
        # The status is unusual so that it shows up in the webhook's last error.
        rules = {"routes": [{"name": "all", "plugins": [{"respond": {"status": 418}}]}]}
        platform.call("PUT", "/apps/acme/rules", rules)
        wait_until(lambda: "418" in platform.visit(f"acme.{BASE_DOMAIN}").write, 120)

        def delivery_error(tenant: str | None) -> str:
            endpoint = {"url": f"https://acme.{BASE_DOMAIN}/hooks", "tenant": tenant}
            path = f"/webhooks/{platform.call('POST', '/webhooks', endpoint)['id']}"
            wait_until(lambda: (platform.call("GET", path).get("delivery") or {}).get("error"), 60)
            return str(platform.call("GET", path)["delivery"]["error"])

        assert delivery_error("acme") == delivery_error(None) == "the endpoint responded with 418"
        assert "responded" not in delivery_error("rival")
