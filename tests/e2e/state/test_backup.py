"""`smartgw backup create` and `smartgw backup restore` with running gateways.

NATS runs with the permissions of infra/nats/nats.conf, and the commands use the gateway's user.
"""

import json
import re
import shutil
import ssl
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.config import load_config
from smartgw.cli.main import main
from smartgw.features.apps.records import app_key
from smartgw.features.changes.backup.sources import from_gateway
from smartgw.settings.scope import nest
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from tests.support.api.api_keys import make_key, register
from tests.support.apps.upstreams import per_request
from tests.support.certs.pebble import Pebble
from tests.support.clients.tls import TlsDownstream
from tests.support.dns.resolvers import Resolver, respond_with_address
from tests.support.gateways.budget_gateway import CHAT, model
from tests.support.gateways.gateway import Cluster, Gateway, Publisher, seed_file, wait_until
from tests.support.paths import REPO
from tests.support.processes.servers import Nats, free_port
from tests.support.state.jetstream_api import jetstream_request
from tests.support.state.nats_keys import make_key as make_nkey

NAME = "api.example.com"
SHOP = "shop.example.com"
ZONE = "/api/v3/dns/zones/example.org."
RECORD = f"{ZONE}/rrsets/www.example.org./A"
DOMAIN = "/api/v3/apps/shop/domains/shop.example.net"


class Installation:
    """One NATS server, a CA, and a gateway with data in every bucket."""

    def __init__(self, folder: Path, pebble: Pebble, resolver: Resolver) -> None:
        self.folder = folder
        self.pebble = pebble
        self.nats = Nats(self._nats_config(), jetstream=True).start()
        self.cluster = Cluster("eu-1", self.nats)
        self.https = free_port()
        self.settings = {
            "gateway": "gw-1",
            "base_domains": ["smart-app.localhost"],
            "hostnames": [NAME],
            "listen": {"https": [f"127.0.0.1:{self.https}"]},
            "nats": {"nkey_seed_file": str(folder / "nats.seed")},
            "acme": {"directories": [pebble.directory], "tls_ca": pebble.ca_file.read_text()},
            "domains": {"resolvers": ["{}:{}".format(*resolver.address)]},
            "encryption": {"key_file": str(seed_file(folder / "vault.seed", "vault"))},
            "state": {"dir": str(folder / "state")},
        }
        self.gateway = self.cluster.gateway(self.settings)

    def _nats_config(self) -> str:
        """Return the example's users, plus an anonymous one for the test's hosts."""
        example = (REPO / "infra/nats/nats.conf").read_text()
        users = example[example.index("\nauthorization {") :]
        users = re.sub(r"\bU[A-Z2-7]{55}\b", make_nkey(self.folder / "nats.seed"), users, count=1)
        users = users.replace("users: [", "users: [\n{ user: hosts, password: hosts }", 1)
        return f"max_payload: 65536\nno_auth_user: hosts\n{users}"

    def call(self, path: str, method: str = "GET", body: object = None) -> Any:
        status, response = self.gateway.internal(path, method, body)
        assert status < 300, response
        return json.loads(response or b"null")

    def run(self, *arguments: object) -> int:
        return main([*map(str, arguments), "--config", str(self.gateway.config)])

    def wipe_nats(self) -> None:
        self.nats.kill()
        shutil.rmtree(self.nats.folder / "jetstream")
        self.nats.start()
        self.cluster.publisher.close()
        self.cluster.publisher = Publisher(self.nats.port)

    def lost_buckets(self) -> set[str]:
        problems = self.call("/api/v3/problems")["problems"]
        lost = [
            problem
            for problem in problems
            if problem["id"] == "bucket_lost" and not problem["resolved_at"]
        ]
        assert all(problem["severity"] == "critical" for problem in lost)
        assert all("smartgw backup restore" in problem["next_step"] for problem in lost)
        return {
            name for problem in lost for name in re.findall(r"bucket (\S+)", problem["message"])
        }

    def certificate(self) -> bytes | None:
        context = ssl.create_default_context(cadata=self.pebble.root().decode())
        try:
            with TlsDownstream(("127.0.0.1", self.https), NAME, context=context) as client:
                return client.socket.getpeercert(binary_form=True)
        except ssl.SSLError:
            return None

    def accounts(self) -> object:
        return self.call("/api/v3/certificates")["accounts"]

    def renew(self) -> None:
        before = self.certificate()
        renew = f"/api/v3/certificates/{NAME}/renew"
        wait_until(
            lambda: self.gateway.internal(renew, "POST")[0] < 300, description=self.gateway.log
        )
        wait_until(lambda: self.certificate() not in (before, None), description=self.gateway.log)

    def record_usage(self) -> None:
        """Make a model call, and wait until the gateway has written its usage to the bucket."""

        def revision() -> int:
            # The bucket also has other documents, such as the apps' last visits.
            tables = json.dumps({"last_by_subj": "$KV.smartgw-usage.tables.>"}).encode()
            last = jetstream_request(self.nats, "$JS.API.STREAM.MSG.GET.KV_smartgw-usage", tables)
            return int(last.get("message", {}).get("seq", 0))

        before = revision()
        call = json.dumps({"model": "m", "messages": [{"role": "user", "content": "hi"}]}).encode()
        wait_until(lambda: self.gateway.request(SHOP, CHAT, "POST", body=call).status == 200)
        wait_until(lambda: revision() > before, description=self.gateway.log)

    def wait_writable(self) -> None:
        wait_until(
            lambda: json.loads(self.gateway.internal("/readyz")[1])["state"]["age_seconds"] == 0
        )

    def data(self) -> dict[str, object]:
        """Return each kind of data as the API reports it."""

        def field(path: str, name: str) -> object:
            return json.loads(self.gateway.internal(path)[1]).get(name)

        return {
            "apps": [
                (app["app_id"], app["hostnames"]) for app in self.call("/api/v3/apps")["apps"]
            ],
            "keys": [key["id"] for key in self.call("/api/v3/keys")["keys"]],
            "domain": field(DOMAIN, "records"),
            "zone": field(RECORD, "rdata"),
            "usage": field("/api/v3/usage", "usage"),
        }


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    resolver = Resolver(respond_with_address)
    with Pebble(PEBBLE_VA_ALWAYS_VALID="1") as pebble:
        site = Installation(tmp_path_factory.mktemp("backup"), pebble, resolver)
        try:
            register(site.gateway, "shop", hostnames=[SHOP], protocol="llm", plain_http=True)
            make_key(site.gateway, "shop")
            site.call(DOMAIN, "PUT", {})
            site.call(ZONE, "PUT", {"nameservers": ["ns.example.com."]})
            site.call(RECORD, "PUT", {"ttl": 60, "rdata": ["192.0.2.1"]})
            site.cluster.host(per_request(model), "shop")
            wait_until(site.certificate, description=site.gateway.log)
            wait_until(site.accounts)
            site.record_usage()
            yield site
        finally:
            site.cluster.stop()
            site.nats.stop()
            resolver.close()


def test_restore_recovers_everything_after_losing_all_disks(
    site: Installation, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A restore recovers everything, even if the gateway has lost its own copies.

    The gateway registers a new ACME account before the restore.
    """
    # A multi-record change is an atomic batch, whose entries carry extra metadata.
    site.call("/api/v3/changes", "POST", {"apps": {"batch-1": {}, "batch-2": {}}})
    data, accounts = site.data(), site.accounts()
    assert all(data.values())
    file = tmp_path / "monday.backup"
    assert site.run("backup", "create", file) == 0
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert list(tmp_path.iterdir()) == [file]
    assert str(site.folder / "vault.seed") in capsys.readouterr().out

    site.gateway.kill()
    shutil.rmtree(site.folder / "state")
    site.wipe_nats()
    site.gateway.start()
    # The shared settings were lost too, and the operator enters them again.
    site.gateway.change_settings(nest(site.gateway.shared_settings))
    wait_until(lambda: site.certificate() and site.accounts() and site.accounts() != accounts)
    assert not any(site.data().values())
    assert site.run("backup", "restore", file) == 1
    assert "live data in smartgw-certs and smartgw." in " ".join(capsys.readouterr().err.split())
    assert site.run("backup", "restore", "--force", file) == 0

    wait_until(lambda: site.data() == data, description=site.data)
    site.renew()
    wait_until(lambda: site.accounts() == accounts, description=site.accounts)


def test_lost_buckets_are_critical_and_can_be_refilled_from_the_gateway(
    site: Installation, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "monday.backup"
    assert site.run("backup", "create", file) == 0
    saved = file.read_bytes()
    register(site.gateway, "newer")
    accounts, certificate = site.accounts(), site.certificate()
    settings = load_config(site.gateway.config, {})
    wait_until(lambda: app_key("newer") in from_gateway(BucketKind.STATE, settings).records)
    # The gateway must have seen the usage bucket to notice that it is gone.
    site.record_usage()
    data = site.data()

    site.wipe_nats()
    expected = {"smartgw", "smartgw-certs", "smartgw-usage"}
    wait_until(lambda: site.lost_buckets() == expected, description=site.lost_buckets)
    assert site.certificate() == certificate
    assert site.run("backup", "create", file) == 1
    assert file.read_bytes() == saved
    capsys.readouterr()

    # The file lacks the app "newer", of which only the gateway has a copy now.
    assert site.run("backup", "restore", file) == 1
    assert "--from-gateway" in capsys.readouterr().err
    assert site.run("backup", "restore", "--from-gateway") == 0
    assert site.run("backup", "restore", "--only", "usage", file) == 0
    wait_until(lambda: not site.lost_buckets(), description=site.lost_buckets)
    site.wait_writable()
    assert site.data() == data
    assert site.certificate() == certificate
    site.renew()
    assert site.accounts() == accounts


def test_restoring_older_backup_needs_force(
    site: Installation, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "monday.backup"
    data = site.data()
    assert site.run("backup", "create", "--json", file) == 0
    assert site.run("backup", "verify", file) == 0
    register(site.gateway, "mistake")
    site.call(RECORD, "PUT", {"ttl": 60, "rdata": ["192.0.2.66"]})
    changed = site.data()

    assert site.run("backup", "restore", file) == 1
    capsys.readouterr()
    assert site.run("backup", "restore", "--force", "--dry-run", "--json", file) == 0
    assert json.loads(capsys.readouterr().out)["changes"]["smartgw"]["delete"] >= 1
    assert site.data() == changed
    assert site.run("backup", "restore", "--force", file) == 0
    wait_until(lambda: site.data() == data, description=site.data)
    site.wait_writable()
    wait_until(lambda: site.call("/api/v3/changes?app=mistake&match=restored")["found"] == 1)
    changes = site.call("/api/v3/changes?app=mistake")["changes"]
    assert [change["status"] for change in changes] == ["applied", "superseded"]


def test_a_restore_without_the_encryption_key_is_refused(
    site: Installation, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "monday.backup"
    assert site.run("backup", "create", file) == 0
    key_id = re.findall(r"^  (\w{16}) ", capsys.readouterr().out, re.MULTILINE)[0]
    other_key = {"key_file": str(seed_file(tmp_path / "other.seed", "other"))}
    other = Gateway(site.cluster, {**site.settings, "encryption": other_key})
    try:
        assert main(["backup", "restore", "--force", str(file), "--config", str(other.config)]) == 1
    finally:
        other.stop()
    assert key_id in capsys.readouterr().err


def test_the_gateways_user_may_list_every_bucket(
    site: Installation, capsys: pytest.CaptureFixture[str]
) -> None:
    assert site.run("debug", "buckets", "set", "--replicas", "1") == 0
    assert capsys.readouterr().out.count("\n") == 5
    assert site.run("debug", "buckets", "set", "--replicas", "3") == 1
    assert "lower --replicas" in " ".join(capsys.readouterr().err.split())


def test_the_usage_bucket_exists_before_its_first_use() -> None:
    """A bucket that appears after machines have joined would start without replicas."""
    cluster = Cluster()
    try:
        cluster.gateway({"state": {"bucket": "idle"}})
        subject = jetstream.bucket_info_subject("idle-usage")
        wait_until(lambda: "config" in jetstream_request(cluster.nats, subject))
    finally:
        cluster.stop()


def test_a_full_usage_bucket_does_not_keep_the_configuration_from_being_restored(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = Cluster()
    try:
        key = {"key_file": str(seed_file(tmp_path / "vault.seed", "vault"))}
        gateway = cluster.gateway({"state": {"bucket": "full"}, "encryption": key})
        options = [str(tmp_path / "backup"), "--config", str(gateway.config)]
        subject = jetstream.bucket_info_subject("full-usage")
        wait_until(lambda: "config" in jetstream_request(cluster.nats, subject))
        jetstream_request(cluster.nats, jetstream.subject("full-usage", "tables.0"), b"rows")
        register(gateway, "shop")
        assert main(["backup", "create", *options]) == 0
        assert gateway.internal("/api/v3/apps/shop?wait=30&force=true", "DELETE")[0] < 300

        def limit_usage(size: int) -> None:
            config = jetstream_request(cluster.nats, subject)["config"] | {"max_bytes": size}
            update = subject.replace("INFO", "UPDATE")
            assert "config" in jetstream_request(cluster.nats, update, json.dumps(config).encode())

        only_tables = json.dumps({"filter": jetstream.subject("full-usage", "tables.*")})
        jetstream_request(cluster.nats, subject.replace("INFO", "PURGE"), only_tables.encode())
        limit_usage(1)
        assert main(["backup", "restore", "--force", *options]) == 1
        assert "--only usage FILE" in " ".join(capsys.readouterr().err.split())
        assert gateway.internal("/api/v3/apps/shop")[0] == 200
        limit_usage(-1)
        assert main(["backup", "restore", "--only", "usage", *options]) == 0
        assert main(["backup", "create", *options]) == 0
    finally:
        cluster.stop()
