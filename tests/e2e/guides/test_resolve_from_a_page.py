"""Follows the guide to DNS queries from a signed-in page, with Chromium."""

import json
import re
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from tests.support.api import issuer
from tests.support.browsers.dashboard import Dashboard
from tests.support.browsers.visitors import PROVIDER, browse, visit
from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import MARKS, Command, Operator, follow
from tests.support.machines.internet import COMMAND_TIMEOUT
from tests.support.paths import REPO
from tests.support.project.markdown import blocks

pytestmark = MARKS

SHOP = "shop.apps.example.com"
ISSUER = f"https://{PROVIDER}"
HTTPS_SERVER = """\
import http.server, ssl
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("tls.pem")
server = http.server.ThreadingHTTPServer(("", 443), http.server.SimpleHTTPRequestHandler)
server.socket = context.wrap_socket(server.socket, server_side=True)
print("listening")
server.serve_forever()
"""


def publish_issuer_keys(operator: Operator) -> None:
    """Serve the two documents that a gateway needs from an identity provider."""
    metadata = {"issuer": ISSUER, "jwks_uri": f"{ISSUER}/keys"}
    operator.save("id", ".well-known/openid-configuration", json.dumps(metadata))
    operator.save("id", "keys", issuer.key_set("k1").decode())
    operator.save("id", "tls.pem", "".join(operator.internet.issue_certificate(PROVIDER)))
    operator.internet.add_record(PROVIDER, "A", operator["id"].address)
    operator["id"].start("python -", HTTPS_SERVER).wait_for("listening")


async def run_in_console(tab: Dashboard, code: str) -> list[str]:
    """Run code in the page, and return the lines that it logs, followed by its error."""
    lines: list[str] = await tab.page.evaluate(
        f"""(async () => {{
          const lines = [];
          const console = {{ log: (...values) => lines.push(values.join(" ")) }};
          try {{ {code} }} catch (error) {{ lines.push(error.message); }}
          return lines;
        }})()"""
    )
    return lines


@pytest.mark.needs("chromium")
def test_a_signed_in_page_resolves_names(operator: Operator) -> None:
    publish_issuer_keys(operator)
    operator.install()
    operator.connect_app("shop", "shop-1")
    address = operator["gw-1"].address
    # Some providers put a role of their own into every token.
    token = issuer.token("authenticated", iss=ISSUER, aud="smart-apps", sub="ann")
    with follow("domains/resolve-from-a-page.md") as guide:
        operator.run(guide.next("zones wildcard"))
        operator.save("gw-1", "issuers.toml", guide.file("issuers.toml"))
        operator.run(guide.next("config set"))
        operator.token = token
        check = guide.next("curl")
        answer = json.loads(operator.repeat(replace(check, line=f"{check.line} -sS"), '"Status"'))
        assert (answer["Status"], answer["Answer"][0]["data"]) == (0, address)
        operator.save("shop-1", "dns.js", guide.file("dns.js"))
    _, example = blocks(REPO / "docs/domains/resolve-from-a-page.md", "js")

    async def steps(tab: Dashboard) -> None:
        await visit(tab, f"https://{SHOP}/", "shop-1")
        signed_in = example.replace("TOKEN", token)
        assert await run_in_console(tab, signed_in) == [address, "ns.apps.example.com. 5"]
        (error,) = await run_in_console(tab, example)
        assert "token" in error
        management = f"""await fetch("https://api.apps.example.com/api/v3/apps",
            {{ headers: {{ Authorization: "Bearer {token}" }} }})"""
        assert await run_in_console(tab, management) == ["Failed to fetch"]

        # Another name needs another preflight, which must pass although the address has no quota.
        limits = "rate_limits.api_requests=1 rate_limits.window=3600"
        operator.type("gw-1", f"smartgw config set {limits} --wait")
        operator.repeat(Command("curl -si https://api.apps.example.com/healthz", "laptop"), " 429")
        (error,) = await run_in_console(tab, signed_in.replace(SHOP, "blog.apps.example.com"))
        assert re.fullmatch(r"Too many queries\. Try again in \d+ s\.", error)

    browse(operator["laptop"], {"*.apps.example.com": operator["gw-1"]}, steps)


def test_an_undelegated_zone_causes_no_order_and_no_alarm(operator: Operator) -> None:
    operator.install()
    operator.connect_app("shop", "shop-1")
    # The API's first certificate can come after the app's, and is reported while it is ordered.
    operator.repeat(Command("curl -sS https://api.apps.example.com/healthz", "laptop"), '"alive"')
    gateway = operator["gw-1"]
    name_server = operator.internet.name_server

    def delegation_checks() -> int:
        return name_server.log().count("query: apps.example.com IN NS ")

    before = delegation_checks()
    created_at = datetime.now(UTC)
    output = gateway.run("smartgw zones wildcard")
    assert f"ns.apps.example.com. 300 A {gateway.address}" in output.partition("Next step")[2]
    wait_until(lambda: delegation_checks() > before, timeout=COMMAND_TIMEOUT)
    # The second check shows that the first has ended, with whatever it started.
    before = delegation_checks()
    gateway.run("smartgw zones set apps.example.com @ TXT changed")
    wait_until(lambda: delegation_checks() > before, timeout=COMMAND_TIMEOUT)

    certificates = json.loads(gateway.run("smartgw certs --json"))["certificates"]
    (wildcard,) = (item for item in certificates if "*.apps.example.com" in item["hostnames"])
    assert (wildcard["reason"], wildcard["failures"]) == ("no_challenge", 0)
    assert "_acme-challenge" not in gateway.run("smartgw zones export apps.example.com")
    status = json.loads(gateway.run("smartgw status --json"))
    (report,) = status["gateways"]
    # The history can include a short wait for the first certificates, from before the zone existed.
    report["problems"] = [
        problem
        for problem in report["problems"]
        if problem["resolved_at"] is None or datetime.fromisoformat(problem["since"]) >= created_at
    ]
    assert "certificate_needed" not in json.dumps(status), (
        f"problems since {created_at}: {json.dumps(report['problems'], indent=2)}"
    )
    # New apps still get certificates of their own.
    operator.connect_app("blog", "blog-1")
