"""A state machine in which two tenants compete for the same app IDs.

The model does not predict which steps the gateway accepts. It remembers what the accepted ones
promised: which apps are protected, and which credentials are revoked.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from smartgw.client.client import ApiResponse
from smartgw_hosts.joining.token import JoinToken
from tests.support.gateways.gateway import wait_until
from tests.support.lifecycle.site import Host, Page, Site, server

_NAMES = ("acme", "zeta")
TENANTS = st.sampled_from(_NAMES)
APPS = st.sampled_from(("own", "own", "spare", "theirs"))
"""Relative to the acting tenant. Any of the IDs belongs to whoever creates it first."""
GUARDS = st.sampled_from(("login", "keys"))
FIRST_GUARDS = st.sampled_from(("login", "keys", None))
GRANTS = st.sampled_from(("host", "app", "wildcard"))
KINDS = st.sampled_from(("API token", "API key", "join token", "host"))
AGES = st.sampled_from((0, 0, 1, 2, 3))
"""Counts back from the newest candidate, so that no draw depends on the gateway's answers."""
_HASH = "$scrypt$ln=14,r=8,p=1$c2FsdCBvZiAxNiBieXRlcw$/JyQXoWADXHDGgtG/NTOFu6xWrP+8MvwFdAGiAIPlSY"
_LOGIN = {"basic_auth": {"realm": "staff", "users": {"anna": _HASH}}}
_ANNOUNCE_SECONDS = 0.5


@dataclass(eq=False, kw_only=True)
class Credential:
    """A credential that was issued. `kind` and `id` are those that a restore lists.

    Attributes:
        path: Where to revoke it.
        works: Presents it to the gateway.
        parent: The API token that created a join token, or the join token of a host.
    """

    kind: str
    id: str
    tenant: str
    path: str
    works: Callable[[], bool]
    secret: str = ""
    parent: Credential | None = None
    is_used: bool = False
    is_revoked: bool = False


@dataclass
class Change:
    """A write, with the guards that rolling it back removes from `app` and gives back to it."""

    generation: int | None
    body: Any
    app: str = ""
    added: set[str] = field(default_factory=set)
    removed: set[str] = field(default_factory=set)


def _pick[T](candidates: Sequence[T], age: int) -> T | None:
    return candidates[-1 - age % len(candidates)] if candidates else None


def _other(tenant: str) -> str:
    return _NAMES[1 - _NAMES.index(tenant)]


class Lifecycle(RuleBasedStateMachine):
    """Each run uses tenants and app IDs of its own."""

    def __init__(self, site: Site) -> None:
        super().__init__()
        self.site = site
        self.prefix = f"run{next(site.numbers)}-"
        self.servers = {tenant: server(tenant) for tenant in _NAMES}
        self.guards: dict[str, set[str]] = {
            f"{self.prefix}{name}-app": set() for name in (*_NAMES, "spare")
        }
        self.backed_up_guards: dict[str, set[str]] = {}
        self.is_backed_up = False
        self.credentials: list[Credential] = []
        self.hosts: dict[Credential, Host] = {}
        self.history: dict[str, list[Change]] = {tenant: [] for tenant in _NAMES}
        self.disturbed: dict[str, tuple[object, object]] = {}
        site.supply_certificate(list(self.guards))
        for tenant in _NAMES:
            self._set_tenant(tenant, suspended=False)
            self._issue_token(tenant)

    def teardown(self) -> None:
        for host in self.hosts.values():
            host.stop()
        for upstream in self.servers.values():
            upstream.close()
        for credential in self.credentials:
            self.site.call("DELETE", credential.path)
        for app in self.guards:
            self.site.call("DELETE", f"apps/{app}")

    # ---- invariants ----

    @invariant()
    def protected_apps_never_answer_strangers(self) -> None:
        for app, guards in self.guards.items():
            if guards:
                assert self.site.visit(app).status != 200, f"{app} is public despite {guards}"

    @invariant()
    def tenants_never_affect_each_other(self) -> None:
        assert not self.disturbed, f"the other tenant's responses changed: {self.disturbed}"
        for tenant in _NAMES:
            for app in self._apps_of(tenant):
                assert self.site.visit(app).source != _other(tenant), f"{app} was taken over"

    @invariant()
    def revoked_credentials_stay_dead(self) -> None:
        for credential in self.credentials:
            if credential.is_revoked:
                assert not credential.works(), f"revoked {credential.kind} {credential.id} works"

    @invariant()
    def app_tokens_work_only_while_their_tenant_has_the_app(self) -> None:
        owners = {app: tenant for tenant in _NAMES for app in self._apps_of(tenant)}
        for app in self.guards:
            stopped = [each for each in self._app_tokens(app) if each.tenant != owners.get(app)]
            for each in self.credentials:
                if each in stopped or each.parent in stopped:
                    assert not each.works(), f"{each.kind} {each.id} outlives {app}"

    # ---- steps ----

    @initialize(grants=st.tuples(GRANTS, GRANTS), guards=st.tuples(FIRST_GUARDS, FIRST_GUARDS))
    def start(self, grants: Sequence[str], guards: Sequence[str | None]) -> None:
        """Give each tenant a running app, so that even a short run has something to lose."""
        for tenant, grant, guard in zip(_NAMES, grants, guards, strict=True):
            self.create_app(tenant, "own")
            self.create_key(tenant)
            self.invite(tenant, "own", grant)
            self.join(tenant, "own", age=0)
            self.wait_served(tenant, "own")
            if guard is not None:
                self.protect(tenant, "own", guard)
                assert self.site.visit(self.app_id(tenant, "own")).status == 401
        self.back_up()

    @rule(tenant=TENANTS, which=APPS)
    def create_app(self, tenant: str, which: str) -> None:
        """Create a public app, or try to overwrite the other tenant's."""
        app = self.app_id(tenant, which)
        if app in self._apps_of(tenant):
            return
        with self._acting(tenant) as token:
            if change := self._write(tenant, "PUT", f"apps/{app}", {}, token):
                self._set_guards(change, app, set())
                for invitation in self._app_tokens(app):
                    self._mark_revoked(invitation)

    @rule(tenant=TENANTS)
    def create_key(self, tenant: str) -> None:
        with self._acting(tenant) as token:
            if change := self._write(tenant, "POST", "keys", {"apps": ["*"]}, token):
                key_id, secret = change.body["id"], change.body["key"]
                key = Credential(
                    kind="API key",
                    id=key_id,
                    tenant=tenant,
                    path=f"keys/{key_id}",
                    secret=secret,
                    works=lambda: self._opens_an_app(secret),
                )
                self.credentials.append(key)

    @rule(tenant=TENANTS, which=APPS, guard=GUARDS)
    def protect(self, tenant: str, which: str, guard: str) -> None:
        self._switch_guard(tenant, self.app_id(tenant, which), guard, is_on=True)

    @rule(tenant=TENANTS, which=APPS, guard=GUARDS)
    def unprotect(self, tenant: str, which: str, guard: str) -> None:
        self._switch_guard(tenant, self.app_id(tenant, which), guard, is_on=False)

    @rule(tenant=TENANTS, which=APPS, grant=GRANTS)
    def invite(self, tenant: str, which: str, grant: str) -> None:
        """Create a join token: the tenant's own, or the operator's for that tenant's servers."""
        app = self.app_id(tenant, which)
        if grant == "host" and app not in self._apps_of(tenant):
            return
        with self._acting(tenant) as token:
            if grant == "app":
                change = self._write(tenant, "POST", f"apps/{app}/join-tokens", {"uses": 5}, token)
            else:
                pattern = app if grant == "host" else f"{self.prefix}*@{self.prefix}{tenant}"
                change = self._write(tenant, "POST", "join-tokens", {"apps": [pattern], "uses": 5})
        if change is not None:
            join = JoinToken.parse(change.body["join"])
            invitation = Credential(
                kind="join token",
                id=join.token_id,
                tenant=tenant,
                path=f"join-tokens/{join.token_id}",
                secret=change.body["join"],
                parent=token if grant == "app" else None,
                works=lambda: Host(self.site, join, self.servers[tenant], None).is_admitted(),
            )
            self.credentials.append(invitation)

    @rule(tenant=TENANTS, which=APPS, age=AGES)
    def join(self, tenant: str, which: str, age: int) -> None:
        app = self.app_id(tenant, which)
        with self._acting(tenant):
            if host := self._join(tenant, app, age):
                self._await_announcement(host, app)

    @rule(tenant=TENANTS, which=APPS, age=AGES)
    def label(self, tenant: str, which: str, age: int) -> None:
        """Start an agent with a labeled container."""
        app = self.app_id(tenant, which)
        with self._acting(tenant):
            if agent := self._join(tenant, None, age):
                agent.label(app)
                self._await_announcement(agent, app)

    @rule(tenant=TENANTS, suspended=st.booleans())
    def suspend_tenant(self, tenant: str, suspended: bool) -> None:
        with self._acting(tenant):
            self._set_tenant(tenant, suspended=suspended)

    @rule(tenant=TENANTS, which=APPS, state=st.sampled_from(("suspended", "active")))
    def suspend_app(self, tenant: str, which: str, state: str) -> None:
        with self._acting(tenant) as token:
            self._update_app(token, self.app_id(tenant, which), {"state": state})

    @rule(tenant=TENANTS, which=APPS)
    def delete_app(self, tenant: str, which: str) -> None:
        with self._acting(tenant) as token:
            self._delete_app(tenant, self.app_id(tenant, which), token)

    @rule(tenant=TENANTS)
    def delete_tenant(self, tenant: str) -> None:
        with self._acting(tenant):
            for app in self._apps_of(tenant):
                self._delete_app(tenant, app, None)
            if self._write(tenant, "DELETE", f"tenants/{self.prefix}{tenant}"):
                for kind in ("API token", "API key"):
                    for credential in self._issued(tenant, kind):
                        credential.is_revoked = True

    @rule(tenant=TENANTS, kind=KINDS, age=AGES, by=st.sampled_from(("operator", "owner", "other")))
    def revoke(self, tenant: str, kind: str, age: int, by: str) -> None:
        credential = _pick(self._issued(tenant, kind), age)
        if credential is None:
            return
        with self._acting(_other(tenant) if by == "other" else tenant) as token:
            caller = None if by == "operator" else token
            if self._write(tenant, "DELETE", credential.path, None, caller):
                assert by != "other", f"the other tenant revoked {kind} {credential.id}"
                self._mark_revoked(credential)

    @rule(tenant=TENANTS, age=AGES, by=st.sampled_from(("operator", "owner", "other")))
    def roll_back(self, tenant: str, age: int, by: str) -> None:
        past = _pick(self.history[tenant], age)
        if past is None:
            return
        with self._acting(_other(tenant) if by == "other" else tenant) as token:
            caller = None if by == "operator" else token
            body = {"generation": past.generation}
            existed = past.app in self._apps_of(tenant)
            change = self._write(tenant, "POST", "rollbacks", body, caller)
            if change is None or not past.app or not change.body["changed"]:
                return
            if past.app not in self._apps_of(tenant):
                self._note_deletion(change, past.app)
            else:
                kept = self.guards[past.app] - past.added if existed else set()
                self._set_guards(change, past.app, kept | past.removed)

    @rule()
    def back_up(self) -> None:
        if self.is_backed_up:
            return  # Hypothesis pads its first runs with this step
        self.is_backed_up = True
        apps = [app for tenant in _NAMES for app in self._apps_of(tenant)]
        self.backed_up_guards = {app: self.guards[app] for app in apps}
        self.site.back_up()

    @rule()
    def restore(self) -> None:
        """Opens no app that exists, and revives no credential."""
        existing = {app for tenant in _NAMES for app in self._apps_of(tenant)}
        assert not self.site.restore()
        for app, guards in self.backed_up_guards.items():
            if not (app in existing and self.guards[app]):
                self.guards[app] = guards
        self._await_disconnections()

    # ---- what the steps share ----

    def app_id(self, tenant: str, which: str) -> str:
        name = {"own": tenant, "theirs": _other(tenant), "spare": "spare"}[which]
        return f"{self.prefix}{name}-app"

    def wait_served(self, tenant: str, which: str) -> None:
        """Wait until a stranger gets an answer from the tenant's server."""
        app = self.app_id(tenant, which)
        wait_until(
            lambda: self.site.visit(app) == (200, tenant), description=lambda: self.site.visit(app)
        )

    @contextmanager
    def _acting(self, tenant: str) -> Iterator[Credential]:
        """Yield a tenant's API token, and note how the block changes the other's responses."""
        other = self._token(_other(tenant))
        apps = self._apps_of(other.tenant)
        before = self._responses(other, apps)
        yield self._token(tenant)
        self._await_disconnections()
        for name, after in self._responses(other, apps).items():
            # The other tenant's own hosts may reconnect at any time.
            is_back = before[name] == Page(503, "no_upstream") and after == Page(200, other.tenant)
            if after != before[name] and not is_back:
                self.disturbed[name] = before[name], after

    def _responses(self, token: Credential, apps: Sequence[str]) -> dict[str, object]:
        """Return what a tenant and its visitors get."""
        responses: dict[str, object] = {"token": token.works()}
        for app in apps:
            responses[app] = self.site.visit(app)
            for key in self._issued(token.tenant, "API key"):
                responses[f"{app} with {key.id}"] = self.site.visit(app, key.secret)
            for path in (f"apps/{app}", f"apps/{app}/rules"):
                response = self.site.call("GET", path, token=token.secret)
                responses[path] = response.status, response.etag
        invitations = self.site.call("GET", "join-tokens", token=token.secret).body
        responses["join tokens"] = [each["token_id"] for each in invitations.get("tokens", ())]
        return responses

    def _write(
        self, tenant: str, method: str, path: str, body: Any = None, token: Credential | None = None
    ) -> Change | None:
        """Write with a token, or else as the operator. Return None if the gateway refuses."""
        response = self.site.call(method, path, body, token.secret if token else None)
        # Hypothesis prints the steps of a failing run, and this shows which ones were accepted.
        print(f"{tenant}: {method} {path}: {response.status} {response.detail('reason') or ''}")
        if response.status >= 300:
            return None
        self.is_backed_up = False
        change = Change(self._generation_of(response), response.body)
        if change.generation is not None:
            self.history[tenant].append(change)
        return change

    def _generation_of(self, response: ApiResponse) -> int | None:
        changes = self.site.call("GET", "changes?limit=5").body["changes"]
        generations: dict[str, int] = {each["request_id"]: each["generation"] for each in changes}
        return generations.get(response.headers["x-request-id"])

    def _apps_of(self, tenant: str) -> list[str]:
        apps = self.site.call("GET", "apps").body["apps"]
        return [app["app_id"] for app in apps if app["tenant"] == self.prefix + tenant]

    def _set_tenant(self, tenant: str, *, suspended: bool) -> None:
        body = {"suspended": suspended, "networks": ["127.0.0.0/8"]}
        assert self._write(tenant, "PUT", f"tenants/{self.prefix}{tenant}?force=true", body)

    def _update_app(self, token: Credential, app: str, fields: dict[str, Any]) -> Change | None:
        current = self.site.call("GET", f"apps/{app}")
        if current.status != 200:
            return None
        body = {name: current.body[name] for name in ("callers", "state")} | fields
        return self._write(token.tenant, "PUT", f"apps/{app}", body, token)

    def _switch_guard(self, tenant: str, app: str, guard: str, *, is_on: bool) -> None:
        with self._acting(tenant) as token:
            if guard == "keys":
                callers = {"callers": ["keys" if is_on else "anyone"]}
                change = self._update_app(token, app, callers)
            else:
                rules = {"routes": [{"name": "app"}]} | ({"plugins": [_LOGIN]} if is_on else {})
                change = self._write(tenant, "PUT", f"apps/{app}/rules?force=true", rules, token)
        if change is not None:
            guards = self.guards[app]
            self._set_guards(change, app, guards | {guard} if is_on else guards - {guard})

    def _set_guards(self, change: Change, app: str, guards: set[str]) -> None:
        change.app = app
        change.added = guards - self.guards[app]
        change.removed = self.guards[app] - guards
        self.guards[app] = guards

    def _delete_app(self, tenant: str, app: str, token: Credential | None) -> None:
        if change := self._write(tenant, "DELETE", f"apps/{app}", None, token):
            self._note_deletion(change, app)

    def _note_deletion(self, change: Change, app: str) -> None:
        """A deleted app keeps its guards in the model, because deleting it must not open it."""
        change.app = app
        change.removed = self.guards[app]

    def _app_tokens(self, app: str) -> list[Credential]:
        """Return the join tokens that tenants have created for an app ID."""
        tokens = (each for each in self.credentials if each.kind == "join token" and each.parent)
        return [each for each in tokens if app in JoinToken.parse(each.secret).apps]

    def _issued(self, tenant: str, kind: str) -> list[Credential]:
        return [each for each in self.credentials if (each.tenant, each.kind) == (tenant, kind)]

    def _token(self, tenant: str) -> Credential:
        """Return a tenant's API token. The operator replaces one that has stopped working."""
        if not self._issued(tenant, "API token")[-1].works():
            self._issue_token(tenant)
        return self._issued(tenant, "API token")[-1]

    def _issue_token(self, tenant: str) -> None:
        name = f"{tenant}-{next(self.site.numbers)}"
        body = {"name": name, "tenant": self.prefix + tenant}
        response = self.site.call("POST", "tokens", body)
        if response.detail("reason") == "name_taken":  # the tenant was deleted
            self._set_tenant(tenant, suspended=False)
            response = self.site.call("POST", "tokens", body)
        if response.status < 300:
            secret = response.body["token"]
            token = Credential(
                kind="API token",
                id=name,
                tenant=tenant,
                path=f"tokens/{name}",
                secret=secret,
                works=lambda: self.site.call("GET", "whoami", token=secret).status == 200,
            )
            self.credentials.append(token)

    def _opens_an_app(self, key: str) -> bool:
        closed = (app for app, guards in self.guards.items() if "keys" in guards)
        return any(self.site.visit(app, key).status == 200 for app in closed)

    def _mark_revoked(self, credential: Credential) -> None:
        """An API token takes its unused join tokens with it, and a join token all its hosts."""
        credential.is_revoked = True
        for child in self.credentials:
            if child.parent is credential and not child.is_used:
                child.is_revoked = True

    def _join(self, tenant: str, app: str | None, age: int) -> Host | None:
        invitation = _pick(self._issued(tenant, "join token"), age)
        if invitation is None:
            return None
        invitation.is_used = True
        host = Host(self.site, JoinToken.parse(invitation.secret), self.servers[tenant], app)
        if not host.is_admitted():
            return None
        credential = Credential(
            kind="host",
            id=f"{host.token.cluster}/{host.id}",
            tenant=tenant,
            path=f"{invitation.path}/hosts/{host.id}",
            parent=invitation,
            works=lambda: host.is_connected or host.is_admitted(),
        )
        self.credentials.append(credential)
        self.hosts[credential] = host
        host.start()
        return host

    def _await_announcement(self, host: Host, app: str) -> None:
        """Give an announcement time to take effect. A refused one may have no visible result."""
        with suppress(TimeoutError):
            wait_until(
                lambda: host.problems or self.site.visit(app).status in (200, 401),
                _ANNOUNCE_SECONDS,
            )

    def _await_disconnections(self) -> None:
        def unenrolled() -> set[str]:
            tokens = self.site.call("GET", "join-tokens").body["tokens"]
            enrolled = {host for token in tokens for host in token["hosts"]}
            return {host.id for host in self.hosts.values() if host.is_connected} - enrolled

        wait_until(lambda: not unenrolled(), description="revoked hosts to lose their tunnels")
