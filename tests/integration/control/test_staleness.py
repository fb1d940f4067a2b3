"""What a gateway admits while it is cut off from the shared state."""

import base64
import contextlib
import itertools
import time
from dataclasses import replace

import pytest
import pytest_asyncio

from smartgw.app import SmartGateway
from smartgw.control import staleness
from smartgw.control.api import wait
from smartgw.control.staleness import StalenessWatcher
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.routing.clusters.recent_changes import MissedChanges, decode_missed_changes
from smartgw.settings.model import settings_model
from smartgw_hosts.tasks import Tasks
from tests.support.api import issuer as issuing
from tests.support.clients.raw_peer import entry, write_list
from tests.support.gateways.machine_setup import seed_file
from tests.support.in_process.gateway import BASE_DOMAIN, InProcessGateway, in_process_gateway
from tests.support.in_process.local_plane import until
from tests.support.in_process.workers import TaskLauncher
from tests.support.processes.servers import Nats, free_port
from tests.support.services.relays import Relay

pytestmark = pytest.mark.asyncio(loop_scope="module")

USERS = {"bo": hash_password(b"correct horse", b"0123456789abcdef")}
PASSWORD = {"Authorization": "Basic " + base64.b64encode(b"bo:correct horse").decode()}
RESPOND = {"respond": {"status": 200, "body": "ok"}}
GUARDS = {
    "keyed": [],
    "routed": [{"require_caller": {"any": True}}],
    "basic": [{"basic_auth": {"users": USERS}}],
    "wiki": [{"sign_in": {"users": USERS, "exempt": ["/hooks"]}}],
    "blog": [{"ip_filter": {"allow": ["192.0.2.0/24"]}}],
    "notes": [],
}
PUBLIC = {"exempt path", "public app", "other public app", "operator"}
_numbers = itertools.count()


class Pair:
    """Two gateways of a cluster, of which `cut` reaches NATS through a relay."""

    def __init__(self, healthy, cut, relay):
        self.healthy = healthy
        self.cut = cut
        self.relay = relay
        self.key = self.token = ""

    @contextlib.asynccontextmanager
    async def partitioned(self):
        await until(lambda: self.cut.core.state.generation == self.healthy.core.state.generation)
        self.relay.disconnect()
        try:
            await until(lambda: self.cut.core.store.age)
            yield
        finally:
            self.relay.reconnect()
            await until(lambda: self.cut.core.store.age == 0)
            await until(lambda: self.cut.core.staleness.stale_since is None)

    async def admitted(self):
        """Return the ways in that work at `cut`. All others must be refused as stale."""

        def visit(app, line="GET /", **options):
            return self.cut.request(line, host=f"{app}.{BASE_DOMAIN}", **options)

        await self.cut.core.data_plane.wait_applied()
        responses = {
            "key at callers": await visit("keyed", token=self.key),
            "key at require_caller": await visit("routed", token=self.key),
            "password at basic_auth": await visit("basic", headers=PASSWORD),
            "password at sign_in": await visit("wiki", headers=PASSWORD),
            "exempt path": await visit("wiki", "GET /hooks/push"),
            "public app": await visit("blog"),
            "other public app": await visit("notes"),
            "API token": await self.cut.request("GET /api/v3/apps", token=self.token),
            "API token on the machine": await self.cut.call("GET apps", token=self.token),
            "JWT": await self.cut.request("GET /api/v3/apps", token=issuing.token()),
            "operator": await self.cut.call("GET status"),
        }
        for way, response in responses.items():
            assert response.status == 200 or "_stale" in str(response.body), (way, response)
        return {way for way, response in responses.items() if response.status == 200}

    def problems(self):
        return str(
            [each.problem for each in self.cut.core.monitor.history.tracked if not each.ended]
        )


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pair(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pair")
    ports = {"g1": free_port(), "g2": free_port()}
    urls = (f"http://127.0.0.1:{port}" for port in ports.values())
    directory = write_list(folder / "clusters.json", entry("east", *urls))
    seed = seed_file(folder / "cluster.seed", "cluster east")

    def start(name, port):
        return in_process_gateway(
            {},
            server=nats,
            gateway=name,
            nats={"servers": [f"nats://127.0.0.1:{port}"]},
            listen={"http": [f"127.0.0.1:{ports[name]}"], "internal": f"127.0.0.1:{free_port()}"},
            state={"bucket": "smartgw", "replicas": 1, "dir": folder / name},
            identity={"seed_file": seed},
            peers={"file": directory},
        )

    with (
        Nats(jetstream=True) as nats,
        Relay(nats.port) as relay,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(staleness, "GRACE_SECONDS", 0.5)
        patch.setattr(staleness, "ROUND_SECONDS", 0.1)
        patch.setattr(staleness, "CHECK_SECONDS", 0.05)
        async with start("g1", nats.port) as healthy, start("g2", relay.port) as cut:
            apps = {app: {} for app in GUARDS} | {"keyed": {"callers": ["keys"]}}
            rules = {app: {"plugins": [*guards, RESPOND]} for app, guards in GUARDS.items()}
            await healthy.ok("POST changes", {"apps": apps, "rules": rules})
            pair = Pair(healthy, cut, relay)
            pair.key = (await healthy.ok("POST keys", {"apps": ["keyed", "routed"]}))["key"]
            pair.token = (await healthy.ok("POST tokens?wait=30", {"name": "ci"}))["token"]
            yield pair


async def test_only_public_apps_and_the_operator_outlast_max_staleness(pair):
    everything = await pair.admitted()
    assert len(everything) == 11
    sign_in = pair.cut.core.credentials.page
    session = sign_in.token(sign_in.code(time.time()), time.time() - 10)
    async with pair.healthy.changed({"access.max_staleness": 0.5}), pair.partitioned():
        await until(lambda: "state_stale" in pair.problems())
        assert await pair.admitted() == PUBLIC
        assert (await pair.cut.call("GET apps", token=session)).status == 503
        session = sign_in.token(sign_in.code(time.time()), time.time())
        assert (await pair.cut.call("GET apps", token=session)).status == 200
        assert pair.cut.core.readiness.ready
    assert await pair.admitted() == everything


async def test_a_gateway_that_has_missed_changes_is_unready_and_is_named(pair, monkeypatch):
    everything = await pair.admitted()
    monkeypatch.setattr(wait, "REVOCATION_TIMEOUT", 0.1)
    leaked = await pair.healthy.ok("POST keys", {"apps": ["keyed"]})
    core = pair.cut.core
    async with pair.partitioned():
        # Nothing has changed yet, so the gateway only announces the deadline.
        await core.staleness._investigate()
        assert (await pair.admitted(), core.readiness.ready) == (everything, True)
        tomorrow = {time.strftime("%F", time.gmtime(time.time() + 86_400 - ago)) for ago in (0, 90)}
        await until(lambda: any(f"From {day}" in pair.problems() for day in tomorrow))

        allow_one = {"ip_filter": {"allow": ["198.51.100.7"]}}
        await pair.healthy.ok("PUT apps/notes/rules", {"plugins": [allow_one, RESPOND]})
        await until(lambda: not core.readiness.ready and core.staleness._published.apps)
        assert await pair.admitted() == PUBLIC - {"other public app"}

        await until(lambda: core.staleness._saved.value.apps)
        await core.staleness._saved.flush(seconds=None)
        restarted = StalenessWatcher(core)
        async with Tasks() as tasks:
            await restarted.start(tasks)
        assert restarted.missing()

        await pair.healthy.ok("PUT apps/spare", {"tenant": "acme"})
        await pair.healthy.ok("POST tokens", {"name": "stolen"})
        await pair.healthy.ok("PUT policies/team", {"plugins": GUARDS["basic"]})
        for line, body in (
            (f"DELETE keys/{leaked['id']}", None),
            ("DELETE tokens/stolen", None),
            ("PUT policies/team", {"plugins": [{"basic_auth": {"users": {"al": USERS["bo"]}}}]}),
            ("PATCH apps/spare", {"state": "suspended"}),
            ("PUT tenants/acme", {"suspended": True}),
        ):
            response = await pair.healthy.call(line, body)
            warnings = f"{response.body} {response.headers.get('X-Smartgw-Warnings')}"
            assert "not yet applied on east/g2," in warnings, (line, warnings)
        await pair.healthy.ok("PUT apps/notes/rules?force=true", {"plugins": [RESPOND]})
    assert (await pair.admitted(), core.readiness.ready) == (everything, True)
    await until(lambda: not (core.settings.state.dir / "changes.missed").exists())


@pytest.mark.parametrize(
    ("line", "body", "is_restricted"),
    [
        ("PATCH apps/{app}", {"limit": 10}, False),
        ("PUT apps/{app}/rules", {"plugins": [{"timeout": {"seconds": 5}}]}, False),
        ("PUT apps/{app}/rules", {"plugins": GUARDS["blog"]}, True),
        ("PATCH apps/{app}", {"callers": ["keys"]}, True),
        ("PATCH apps/{app}", {"exposure": "internal"}, True),
        ("PATCH apps/{app}", {"state": "suspended"}, True),
        ("PUT tenants/{app}", {"suspended": True}, True),
        ("DELETE apps/{app}", None, True),
    ],
)
async def test_peers_are_told_of_the_apps_that_a_change_restricts(pair, line, body, is_restricted):
    gateway, app = pair.healthy, f"app{next(_numbers)}"
    await gateway.ok(f"PUT apps/{app}", {"tenant": app})
    before = gateway.core.state.generation
    await gateway.ok(line.format(app=app), body)
    missed = gateway.core.staleness._recent.since(before)
    assert missed.generation > before
    assert (missed.restricts(app), missed.restricts("blog")) == (is_restricted, False)


async def test_a_revocation_that_every_gateway_has_applied_has_no_warning(pair, monkeypatch):
    monkeypatch.setattr(wait, "REVOCATION_TIMEOUT", 30)
    await until(lambda: pair.cut.core.heartbeat.connected)
    key = await pair.healthy.ok("POST keys", {"apps": ["keyed"]})
    response = await pair.healthy.call(f"DELETE keys/{key['id']}")
    assert "not yet applied" not in f"{response.body} {response.headers}"
    visit = await pair.cut.request("GET /", host=f"keyed.{BASE_DOMAIN}", token=key["key"])
    assert visit.status == 401


async def test_a_gateway_that_can_read_the_state_overrules_its_peers(pair, monkeypatch):
    """A peer's generation can be higher for other reasons, such as a bucket that was rebuilt."""
    monkeypatch.setattr(staleness, "GRACE_SECONDS", 30)
    watcher = pair.cut.core.staleness
    watcher.learn(MissedChanges(10**9, all_apps=True))
    await until(lambda: watcher._missed == MissedChanges())
    assert watcher.stale_since is None


async def test_a_remote_gateway_cannot_take_the_id_of_a_stopped_machine(pair, monkeypatch):
    core = pair.healthy.core
    monkeypatch.setattr(core, "extensions", replace(core.extensions, members_of=lambda _: ["g3"]))
    assert (await pair.healthy.call("PUT gateways/g3", {"tenants": ["default"]})).status == 409


async def test_a_deleted_remote_gateway_stops_serving(pair, tmp_path):
    source = pair.healthy
    registration = await source.ok("PUT gateways/edge", {"tenants": ["default"]})
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text(registration["token"])
    sections = {
        "cluster": "east",
        "gateway": "edge",
        "host_networks": ["127.0.0.0/8"],
        "listen": {"http": [f"127.0.0.1:{free_port()}"], "internal": f"127.0.0.1:{free_port()}"},
        "nats": {"servers": source.core.settings.nats.servers},
        "state": {
            "sources": [f"http://{source.core.settings.listen.internal}"],
            "public_keys": [registration["key"]],
            "token_file": tmp_path / "token",
            "dir": tmp_path / "state",
        },
        "processes": {"workers": 1},
        "log": {"access": "off", "audit": "off"},
    }
    remote = SmartGateway(settings_model().model_validate(sections), TaskLauncher())
    try:
        await remote.start()
        edge = InProcessGateway(remote.core, source._session)
        await until(lambda: remote.core.readiness.ready)
        await remote.core.settle()
        assert (await edge.request("GET /", host=f"notes.{BASE_DOMAIN}")).status == 200
        await source.ok("DELETE gateways/edge")
        await until(lambda: not remote.core.readiness.ready and remote.core.staleness.stale_since)
        assert (await edge.request("GET /", host=f"notes.{BASE_DOMAIN}")).status == 503
    finally:
        await remote.stop()


async def test_a_gateway_that_stops_saves_the_changes_that_it_has_missed(tmp_path, monkeypatch):
    """The first write fails, and the gateway stops before it would be repeated."""
    monkeypatch.setattr("smartgw.base.os.saved_value._FIRST_RETRY_SECONDS", 3_600)
    path = tmp_path / "changes.missed"
    state = {"bucket": "smartgw", "replicas": 1, "dir": tmp_path}
    async with in_process_gateway({}, state=state) as gateway:
        await gateway.core.tasks.stop()
        saved = gateway.core.staleness._saved
        path.mkdir()
        saved.save(missed := MissedChanges(1_000, all_apps=True))
        await saved.flush(seconds=None)
        path.rmdir()
    await until(path.exists)
    assert decode_missed_changes(path.read_bytes()) == missed
