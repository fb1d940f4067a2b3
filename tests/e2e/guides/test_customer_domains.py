"""Follows the guide to customers' domains, as both the platform and its customer."""

import json
import re
from dataclasses import replace
from typing import Any

from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import MARKS, Command, Guide, Operator, follow

pytestmark = MARKS
ZONE = "example.org"


def test_customer_domains_are_served_over_https(operator: Operator) -> None:
    operator.install()
    operator.connect_app("shop", "shop-1")
    with follow("domains/custom-domains.md") as guide:
        add_with_cli(operator, guide)
        etag = add_with_api(operator, guide)
        add_apex(operator, guide)
        move_live_site(operator, guide)
        move_shared_name(operator, guide)

        operator.run(guide.next("domains delete"))
        deletion = guide.next("-X DELETE")
        operator.run(replace(deletion, line=deletion.line.replace("ETAG", etag)))
    wait_until(lambda: operator.get(f"store.{ZONE}") != "shop-1")
    wait_until(lambda: operator.get(f"outlet.{ZONE}") != "shop-1")
    assert operator.get(ZONE) == "shop-1"


def printed_records(output: str) -> dict[tuple[str, str], str]:
    """Return the values of the DNS records that a command printed, by name and type."""
    found = re.findall(r"Type +(\w+).*\n +Name +(\S+)\n +Value +(\S+)", output)
    return {(name, kind): value for kind, name, value in found}


def create_record(operator: Operator, output: str, name: str, kind: str) -> None:
    operator.internet.add_record(f"{name}.{ZONE}", kind, printed_records(output)[name, kind])


def call_api(operator: Operator, command: Command) -> dict[str, Any]:
    return dict(json.loads(operator.run(replace(command, line=f"{command.line} -sS"))))


def add_with_cli(operator: Operator, guide: Guide) -> None:
    create_record(operator, operator.run(guide.next("domains create")), "store", "CNAME")
    assert f"store.{ZONE} is live" in operator.run(guide.next("domains check"))
    operator.repeat(guide.next("certs show"), "valid")
    assert "optional wildcard; needs a DNS provider" in operator["gw-1"].run("smartgw certs")
    operator.repeat(guide.next("curl"), "shop-1")


def add_with_api(operator: Operator, guide: Guide) -> str:
    """Return the live domain's ETag."""
    operator.run(guide.next("tokens create"))
    creation = guide.next("-X PUT")
    domain = call_api(operator, creation)
    assert call_api(operator, creation)["error"]["status"] == 412
    assert domain["state"] == "pending"
    record = domain["records"][0]
    assert record["value"] == domain["target"]
    operator.internet.add_record(f"{record['host']}.{ZONE}", record["type"], f"{record['value']}.")
    assert call_api(operator, guide.next("/check"))["state"] == "active"
    domain = call_api(operator, guide.next("?wait="))
    assert domain["status"]["live"]
    operator.wait_until_served({f"outlet.{ZONE}": "shop-1"})
    by_customer = "https://api.apps.example.com/api/v3/domains?label=customer=42"
    listing = Command(f"curl -H 'Authorization: Bearer TOKEN' '{by_customer}'", "backend")
    (listed,) = call_api(operator, listing)["domains"]
    assert listed["target"] == domain["target"]
    return str(domain["etag"])


def add_apex(operator: Operator, guide: Guide) -> None:
    output = operator.run(guide.next("domains create"))
    assert f"{ZONE}: set all of these records" in output
    operator.internet.add_record(ZONE, "A", printed_records(output)["@", "A"])
    create_record(operator, output, "_smartgw-challenge", "TXT")
    create_record(operator, output, "www", "CNAME")
    output = operator.run(guide.next("domains check"))
    assert output.count("is live") == 2
    operator.wait_until_served({ZONE: "shop-1", f"www.{ZONE}": "shop-1"})


def move_live_site(operator: Operator, guide: Guide) -> None:
    hostname = f"blog.{ZONE}"
    operator.internet.add_record(hostname, "A", operator["old-server"].address)
    create_old_certificate(operator, hostname)

    operator.run(guide.next("domains create"))
    output = operator.run(guide.next("domains show"))
    create_record(operator, output, "_smartgw-challenge.blog", "TXT")
    check = guide.next("domains check")
    assert "is pending" in operator.run(replace(check, line=f"{check.line} || true"))
    operator.run(guide.next("certs upload"))
    operator.repeat(guide.next("--connect-to"), "shop-1")

    target = printed_records(output)["blog", "CNAME"]
    operator.internet.add_record(hostname, "CNAME", target, replace=True)
    assert operator.get(hostname) == "shop-1"


def move_shared_name(operator: Operator, guide: Guide) -> None:
    hostname = f"legacy.{ZONE}"
    operator.internet.add_record(hostname, "CNAME", "customers.example.com.")
    target = operator.run(guide.next("domains target")).split()[-1]
    old_server = operator["old-server"]
    operator.internet.add_record("customers.example.com", "A", old_server.address)
    old_server.start("exec python -m http.server 80")

    operator.type("gw-1", f"smartgw domains create {hostname} --app shop --no-wait")
    output = operator.type("gw-1", f"smartgw domains show {hostname} --json")
    (domain,) = json.loads(output)["domains"]
    file = next(record for record in domain["records"] if record["type"] == "file")
    operator.save("old-server", file["name"].removeprefix(f"http://{hostname}/"), file["value"])
    operator.repeat(Command(f"curl {file['name']}", "gw-1"), file["value"])
    operator.type("gw-1", f"smartgw domains check {hostname} || true")
    create_old_certificate(operator, hostname)
    operator.type("gw-1", f"smartgw certs upload {hostname} --certificate blog.pem --key blog.key")
    operator.wait_until_served({hostname: "shop-1"}, gateways=("gw-1",))

    operator.internet.add_record("customers.example.com", "CNAME", target, replace=True)
    assert operator.get(hostname) == "shop-1"
    operator.repeat(Command(f"smartgw domains check {hostname}", "gw-1"), "is live")


def create_old_certificate(operator: Operator, hostname: str) -> None:
    """Write blog.pem and blog.key on gw-1, signed by a CA that every machine trusts."""
    gateway = operator["gw-1"]
    create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    gateway.run(f"{create} -subj /CN=ca.{hostname} -out ca.pem -keyout ca.key")
    gateway.run(
        f"{create} -subj /CN={hostname} -out blog.pem -keyout blog.key -CA ca.pem -CAkey ca.key "
        f"-addext subjectAltName=DNS:{hostname} -addext basicConstraints=CA:FALSE"
    )
    gateway.run('cat ca.pem >> blog.pem && cat ca.pem >> "$SSL_CERT_FILE"')
