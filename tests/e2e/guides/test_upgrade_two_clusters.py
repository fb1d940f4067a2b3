"""Upgrades two clusters from the previous release under load, and restores their old backup.

The machines run systemd and the real installer. The previous release creates every record.
"""

import json
import re
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.gateways.gateway import wait_until
from tests.support.guides.guide_packages import (
    add_clone,
    add_package_index,
    download_dependencies,
    install_package,
    turn_off_compiling,
)
from tests.support.guides.reader import EXTERNAL_MARKS, Command, Operator
from tests.support.machines.internet import COMMAND_TIMEOUT, INSTALL_TIMEOUT
from tests.support.paths import REPO
from tests.support.release.baseline import PREVIOUS_VERSION, check_out_baseline
from tests.support.workload.traffic import Workload

pytestmark = [*EXTERNAL_MARKS, pytest.mark.needs("systemd-analyze", "git")]

type Records = dict[str, Any]

GATEWAYS = ("gw-1", "gw-2", "west-1")
HOSTS = {"east": "shop-1", "west": "shop-2"}
API = "api.apps.example.com"
SHOP = "shop.apps.example.com"
BLOG = "blog.apps.example.com"
DOMAIN = "www.example.org"
PAGES = {SHOP: "shop-2", BLOG: "shop-1", DOMAIN: "shop-2"}
"""Both apps have a host in each cluster, so the response shows which cluster owns the app."""
RULES = """\
[[routes]]
name = "admin"
match = [{ prefix = "/admin" }]
plugins = [{ basic_auth.users = { bo = "secret:bo-hash" } }]

[[routes]]
name = "reports"
match = [{ prefix = "/reports" }]
plugins = [{ require_caller = { groups = ["scripts"] } }]

[[routes]]
name = "team"
match = [{ prefix = "/team" }]
plugins = [{ policy = "team" }]

[[routes]]
name = "default"
"""
CREATE_RECORDS = """\
smartgw tokens create laptop --permission read --permission write --permission admin > laptop.token
smartgw tenants create acme --apps 10 --routes 50
smartgw tokens create acme --tenant acme > acme.token
smartgw apps create store --tenant acme --labels customer=42
echo sk-example | smartgw secrets create stripe --tenant acme
echo correct-horse-bo | smartgw secrets hash-password | smartgw secrets create bo-hash
echo correct-horse-anna | smartgw policies create team --user anna
smartgw apps rules set blog rules.toml
smartgw budgets create research --month 500000
smartgw api-keys create reports --app blog --group scripts --budget-group research > reports.key
smartgw api-keys create trial --app blog --day 2 > trial.key
smartgw api-keys create former --app blog --group scripts > former.key
smartgw api-keys revoke former
smartgw config set rate_limits.requests=5000
smartgw invite host --app store --uses 2
"""
COLLECTIONS = {
    "apps": ("apps", "app_id"),
    "budget-groups": ("budget_groups", "name"),
    "certificates": ("certificates", "name"),
    "domains": ("domains", "domain"),
    "join-tokens": ("tokens", "token_id"),
    "keys": ("keys", "id"),
    "policies": ("policies", "name"),
    "secrets": ("secrets", "name"),
    "settings": ("settings", "key"),
    "tenants": ("tenants", "tenant"),
    "tokens": ("tokens", "name"),
}
"""For each path of the API, the field that has the items and the field that identifies an item."""
STATUS_FIELDS = {"checks", "hint", "last_used", "next_check_at", "next_order_at", "status"}
"""The fields that change without a write."""
WRITE_FIELDS = {"etag", "updated_at"}
"""The fields that change when a restore writes a record again."""


@pytest.mark.timeout(3600)
def test_two_clusters_are_upgraded_and_their_old_backup_is_restored(
    operator: Operator, tmp_path_factory: pytest.TempPathFactory
) -> None:
    prepare_machines(operator, tmp_path_factory.mktemp("index"))
    install_previous_release(operator)
    create_records(operator)
    check_credentials(operator, GATEWAYS)
    for app in ("blog", "shop", "store"):
        operator.repeat(Command(f"smartgw certs show {app}.apps.example.com", "gw-1"), "valid")
    records = read_records(operator, "gw-1")
    operator.type("gw-1", "smartgw backup create old.backup")

    with no_failed_request(operator):
        for name in GATEWAYS:
            upgrade_gateway(operator, name)
            create_apps(operator, f"after-{name}")
        upgrade_hosts(operator)
    check_credentials(operator, GATEWAYS)
    new_apps = {f"apps/after-{step}-at-{name}" for step in GATEWAYS for name in GATEWAYS}
    for name in GATEWAYS:
        check_records(operator, name, records, STATUS_FIELDS, added=new_apps)

    restore_in_place(operator)
    check_credentials(operator, GATEWAYS)
    for name in GATEWAYS:
        check_records(operator, name, records, STATUS_FIELDS | WRITE_FIELDS, added=set())

    replacements = rebuild(operator)
    check_credentials(operator, replacements)
    # The invitations of the lost gateways are not restored.
    records = {path: item for path, item in records.items() if item.get("role") != "gateway"}
    for name in replacements:
        check_records(operator, name, records, STATUS_FIELDS | WRITE_FIELDS, added=set())
    assert operator.internet.count_certificates(DOMAIN) == 1


def paste(operator: Operator, invitation: str, name: str, options: str = "") -> str:
    """Run the line that `smartgw invite` prints on gw-1 on another machine."""
    line = operator["gw-1"].run(f"smartgw invite {invitation} 2> /dev/null").splitlines()[0]
    return operator[name].start(f"{line} {options}").finish(INSTALL_TIMEOUT)


def prepare_machines(operator: Operator, packages: Path) -> None:
    """Boot the machines. Only gw-1 has clones."""
    gateways = [operator.internet.add_systemd_machine(name) for name in GATEWAYS]
    hosts = [operator.internet.add_systemd_machine(n, behind_nat=True) for n in HOSTS.values()]
    baseline = check_out_baseline(gateways[0].disk / "home/previous")
    download_dependencies(packages)
    download_dependencies(packages, baseline)
    add_clone(gateways[0], packages)
    for machine in (*gateways[1:], *hosts):
        add_package_index(machine, packages)
    for machine in gateways:
        turn_off_compiling(machine)


def install_previous_release(operator: Operator) -> None:
    def add_to_dns(name: str) -> None:
        operator.internet.add_record("*.apps.example.com", "A", operator[name].address)

    def connect_apps(cluster: str, name: str) -> None:
        server = f"{sys.executable} -m tests.support.workload.app 3000 {name}"
        operator[name].start(f"cd {REPO} && exec {server}").wait_for("Running on")
        for app in ("shop", "blog"):
            paste(operator, f"host --app {app} --cluster {cluster}", name, "--install 3000")

    pebble = operator.internet.pebble
    acme = f"--acme-directory {pebble.directory} --acme-ca {pebble.ca_file}"
    init = f"previous/install init --domain apps.example.com --cluster east {acme}"
    add_to_dns("gw-1")
    operator["gw-1"].start(init).finish(INSTALL_TIMEOUT)
    for name, options in (("gw-2", ""), ("west-1", "--cluster west --pin")):
        paste(operator, "gateway", name, options)
        add_to_dns(name)
    for app in ("shop", "blog"):
        operator.type("gw-1", f"smartgw apps create {app}")
    with ThreadPoolExecutor() as threads:
        list(threads.map(connect_apps, HOSTS, HOSTS.values()))
    # Without its pin, blog would belong to west.
    for app, cluster in (("shop", "west"), ("blog", "east")):
        move = Command(f"smartgw apps move {app} --to {cluster}", "gw-1")
        operator.repeat(move, f"owned by {cluster}")


def create_records(operator: Operator) -> None:
    operator.save("gw-1", "rules.toml", RULES)
    for line in CREATE_RECORDS.splitlines():
        operator["gw-1"].run(line)
    add_domain(operator)


def add_domain(operator: Operator) -> None:
    output = operator.type("gw-1", f"smartgw domains create {DOMAIN} --app shop --no-wait")
    target = next(word for word in output.split() if ".verify.apps.example.com" in word)
    operator.internet.add_record(DOMAIN, "CNAME", f"{target.removesuffix('.')}.")
    operator.repeat(Command(f"smartgw domains check {DOMAIN}", "gw-1"), "live")


def request(operator: Operator, gateway: str, url: str, options: str = "") -> tuple[int, str]:
    """Return the status and the body of a response from one gateway."""
    route = f"--connect-to ::{operator[gateway].address}:"
    output = operator["laptop"].run(f"curl -sS -w %{{http_code}} {route} {options} 'https://{url}'")
    return int(output[-3:]), output[:-3]


def bearer(operator: Operator, file: str) -> str:
    """Return the curl option that sends a credential which `CREATE_RECORDS` has saved."""
    credential = (operator["gw-1"].disk / "home" / file).read_text().strip()
    return f"-H 'Authorization: Bearer {credential}'"


def check_credentials(operator: Operator, gateways: tuple[str, ...]) -> None:
    operator.wait_until_served(PAGES, gateways)
    expected = {
        (f"{BLOG}/admin", ""): 401,
        (f"{BLOG}/admin", "-u bo:correct-horse-bo"): 200,
        (f"{BLOG}/team", ""): 401,
        (f"{BLOG}/team", "-u anna:wrong"): 401,
        (f"{BLOG}/team", "-u anna:correct-horse-anna"): 200,
        (f"{BLOG}/reports", ""): 401,
        (f"{BLOG}/reports", bearer(operator, "reports.key")): 200,
        (f"{BLOG}/reports", bearer(operator, "former.key")): 401,
        (f"{API}/api/v3/apps", ""): 401,
        (f"{API}/api/v3/apps/store", bearer(operator, "acme.token")): 200,
        (f"{API}/api/v3/apps/shop", bearer(operator, "acme.token")): 404,
    }
    for gateway in gateways:
        assert {call: request(operator, gateway, *call)[0] for call in expected} == expected


def read_records(operator: Operator, gateway: str) -> Records:
    """Return the records that the API of one gateway lists, by path."""

    def get(path: str) -> Any:
        token = bearer(operator, "laptop.token")
        status, body = request(operator, gateway, f"{API}/api/v3/{path}", token)
        assert status == 200, body
        return json.loads(body)

    records = {"apps/blog/rules": get("apps/blog/rules")}
    for path, (items, identifier) in COLLECTIONS.items():
        for item in get(path)[items]:
            if path != "settings" or item["source"] == "shared":
                records[f"{path}/{item[identifier]}"] = item
    return records


def only_fields_of(old: Any, new: Any) -> Any:
    """Return `new` without the fields that `old` lacks, because a release may add fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        return {name: only_fields_of(old[name], new[name]) for name in old if name in new}
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return list(map(only_fields_of, old, new, strict=True))
    return new


def check_records(
    operator: Operator, gateway: str, old: Records, ignored: set[str], added: set[str]
) -> None:
    """Check that a gateway has the old records unchanged, and otherwise only the added apps."""
    new = read_records(operator, gateway)
    for path, record in old.items():
        expected = {name: value for name, value in record.items() if name not in ignored}
        assert only_fields_of(expected, new.get(path)) == expected, f"{path} at {gateway}"
    assert {path for path in new.keys() - old.keys() if path.startswith("apps/")} == added
    print(f"{gateway} has all {len(old)} records")


def create_apps(operator: Operator, prefix: str) -> None:
    """Create an app at each gateway, and check that all gateways apply it."""
    for name in GATEWAYS:
        url = f"{API}/api/v3/apps/{prefix}-at-{name}?wait=60"
        options = f"{bearer(operator, 'laptop.token')} -X PUT --json '{{}}'"
        status, body = request(operator, name, url, options)
        assert status == 201, body
        assert len(json.loads(body)["acked"]) == len(GATEWAYS), body


@contextmanager
def no_failed_request(operator: Operator) -> Iterator[None]:
    """Read from and write to both apps through every gateway."""
    laptop = operator["laptop"]
    addresses = [(operator[name].address, 443) for name in GATEWAYS]
    workloads = {
        hostname: Workload(hostname, addresses, tls=laptop.trust, rate=4, kinds=())
        for hostname in (SHOP, BLOG)
    }
    with ExitStack() as stack:
        for workload in workloads.values():
            stack.enter_context(workload.running(laptop.network)).wait_until_active()
        yield
        for workload in workloads.values():
            workload.wait_until_active()
    for hostname, workload in workloads.items():
        print(hostname, workload.summary())
        assert workload.failures() == []
        writes = [result for result in workload.results if result.method == "POST"]
        assert {write.response for write in writes} == {PAGES[hostname]}


def upgrade_gateway(operator: Operator, name: str) -> None:
    if name == "gw-1":
        operator.type(name, "./install")
    else:
        paste(operator, "upgrade --gateway", name)
    assert f"/{PREVIOUS_VERSION}-" not in operator[name].run("pgrep -af 'smartgw [r]un'")
    wait_until_healthy(operator, name)


def wait_until_healthy(operator: Operator, name: str) -> None:
    """Wait until the status has no warnings or critical problems, as the guide asks."""
    output = ""

    def is_healthy() -> bool:
        nonlocal output
        job = operator[name].start("smartgw status --gateways")
        status = job.process.wait(COMMAND_TIMEOUT)
        output = job.output
        return status == 0 and not re.search(r"^(warning|critical) ", output, re.MULTILINE)

    wait_until(is_healthy, timeout=COMMAND_TIMEOUT, description=lambda: output)


def upgrade_hosts(operator: Operator) -> None:
    def upgrade(name: str) -> None:
        paste(operator, "upgrade", name)
        wait_until(
            lambda: f"/{PREVIOUS_VERSION}-" not in operator[name].run("pgrep -af 'smartgw [h]ost'"),
            timeout=COMMAND_TIMEOUT,
        )

    with ThreadPoolExecutor() as threads:
        list(threads.map(upgrade, HOSTS.values()))


def restore_in_place(operator: Operator) -> None:
    operator.type("gw-1", "smartgw apps delete store --force")
    operator.type("gw-1", "smartgw apps set shop --label mistake --wait")
    operator.type("gw-1", "smartgw backup restore --force old.backup")


def rebuild(operator: Operator) -> tuple[str, ...]:
    """Replace all gateways with a new one in each cluster, and return their names."""
    replacements = ("gw-4", "west-2")
    for name in replacements:
        turn_off_compiling(operator.internet.add_systemd_machine(name))
        install_package(operator, name)
    for name in ("home/old.backup", "smartgw/backup.key"):
        shutil.copy(operator["gw-1"].disk / name, operator["gw-4"].disk / "home")
    for name in GATEWAYS:
        operator[name].power_off()
    operator.internet.set_records("*.apps.example.com")
    operator.type("gw-4", "smartgw init --restore old.backup --backup-key backup.key")
    operator.type("gw-4", "smartgw invite gateway")
    operator.type("west-2", "smartgw join TOKEN --cluster west --rebalance")
    return replacements
