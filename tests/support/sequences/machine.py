"""A state machine that changes a real gateway at random, and checks it with real requests.

After each step:

1. an accepted change is being served, and stays in effect;
2. a refused change has changed nothing;
3. without `force`, no anonymous request that a guard refused before is admitted;
4. the access that the API and the CLI report is what the requests get.

A browser also visits the apps. It must be asked for a password exactly if it has not entered one
for that policy or app since it last signed out, and copies of its cookies must not outlast that.
"""

import json
import logging
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from smartgw_hosts.joining.token import JoinToken
from tests.support.clients.cookie_client import CookieClient
from tests.support.gateways.gateway import BROWSER_DOMAIN, Host, wait_until
from tests.support.hosts.tunnel_hosts import TunneledHost
from tests.support.sequences import model
from tests.support.sequences.model import (
    ADMITTED,
    APPS,
    POLICIES,
    REFUSED,
    App,
    Change,
    Config,
    Guard,
    Login,
    Outcome,
    Probe,
    Record,
    Route,
    Rules,
    Verdict,
)
from tests.support.sequences.site import API_HOSTNAME, Answer, Observation, Site

_log = logging.getLogger(__name__)

_KEYS = (
    *(f"{kind}/{app}" for kind in ("apps", "rules") for app in APPS),
    *(f"policies/{policy}" for policy in POLICIES),
)
_ASKS_FOR_FORCE = ("needs_force", "changed_since")
_SLOW_STEP_LIMITS = {"backup": 1, "restore": 1, "command": 1, "invitation": 3, "host": 5}
"""How often an example may take each of the steps that cost as much as many others."""

_choices = st.integers(0, 11)
"""Selects one of the things that exist when the step runs."""
_changes = st.fixed_dictionaries(
    {},
    optional={
        **{f"apps/{app}": model.apps | st.none() for app in APPS},
        **{f"rules/{app}": model.rules | st.none() for app in APPS},
        **{f"policies/{policy}": model.policies for policy in POLICIES},
    },
).filter(bool)
_route_edits = st.one_of(
    st.fixed_dictionaries({"matches": model.matches}),
    st.fixed_dictionaries({"plugins": model.plugins}),
    st.fixed_dictionaries({"priority": model.priorities}),
    st.fixed_dictionaries({"to": st.sampled_from(("hosts", "other"))}),
)


_MayAdmit = Callable[[str, Probe, Verdict], bool]


class _Revision(NamedTuple):
    generation: int
    before: Config
    after: Config


class _Invitation(NamedTuple):
    app: str
    token: JoinToken


class GatewayMachine(RuleBasedStateMachine):
    """Two apps and two policies, which get new names in each example.

    Every write is first sent without `force`. If the gateway asks for it and the step's `force` is
    true, the write is repeated with it.

    Args:
        counts: Receives the number of steps, and of accepted, forced and refused writes.
    """

    def __init__(self, site: Site, counts: Counter[str]) -> None:
        super().__init__()
        self.site = site
        self.counts = counts
        self.number = next(site.examples)
        self.config = self.last_checked = Config()
        self.history: list[_Revision] = []
        self.backup: tuple[Config, list[_Invitation]] | None = None
        self.backup_file = site.gateway.folder / f"{self.number}.backup"
        self.invitations: list[_Invitation] = []
        self.later_invitations: dict[str, list[_Invitation]] = {app: [] for app in APPS}
        self.direct_hosts: dict[str, Host] = {}
        self.invited_hosts: dict[_Invitation, TunneledHost] = {}
        self.enrolled: list[str] = []
        self.slow_steps = Counter[str]()
        self.observed: Observation = {}
        self.stored: dict[str, Answer] = {}
        self.is_checked = False
        self.browser = CookieClient(site.gateway)
        self.logins: set[Login] = set()

    def name_of(self, name: str) -> str:
        """Return the name on the gateway of an app, a policy or a record."""
        return f"{name}-{self.number}"

    def may_take(self, step: str) -> bool:
        """Return whether this example can afford another slow step of a kind."""
        return self.slow_steps[step] < _SLOW_STEP_LIMITS[step]

    # ---- operations ----

    @initialize(
        policies=st.tuples(model.policies, model.policies),
        rules=st.tuples(model.rules, model.rules),
        invited_with=st.sampled_from((None, None, POLICIES[0])),
    )
    def set_up(
        self,
        policies: tuple[tuple[Guard, ...], ...],
        rules: tuple[Rules, ...],
        invited_with: str | None,
    ) -> None:
        """Create the records. The second app may come from an invitation, as in the README."""
        for name, guards in zip(POLICIES, policies, strict=True):
            self._put(f"policies/{name}", guards)
        for app in APPS:
            self.site.gateway.cluster.enroll(self.name_of(app), [self.name_of(app)])
            self.enrolled.append(self.name_of(app))
        self._put(f"apps/{APPS[0]}", App())
        self._start_direct_host(APPS[0])
        if invited_with:
            self._invite(APPS[1], invited_with)
            self._start_invited_host(self.invitations[0])
        else:
            self._put(f"apps/{APPS[1]}", App())
            self._start_direct_host(APPS[1])
        for app, document in zip(APPS, rules, strict=True):
            self._put(f"rules/{app}", document)

    @rule(app=model.app_names, rules=model.rules | st.none(), force=st.booleans())
    def replace_rules(self, app: str, rules: Rules | None, force: bool) -> None:
        self._put(f"rules/{app}", rules, force=force)

    @rule(app=model.app_names, name=model.route_names, route=model.routes, force=st.booleans())
    def set_route(self, app: str, name: str, route: Route, force: bool) -> None:
        rules = self.config.rules(app)
        self._put(f"rules/{app}", replace(rules, routes={**rules.routes, name: route}), force=force)

    @rule(app=model.app_names, path=st.sampled_from(model.PATHS), force=st.booleans())
    def add_open_route(self, app: str, path: model.Condition, force: bool) -> None:
        """Make the edit that most often takes requests away from a guarded route."""
        rules = self.config.rules(app)
        routes = {**rules.routes, "open": Route(((path, model.ALWAYS),))}
        self._put(f"rules/{app}", replace(rules, routes=routes), force=force)

    @rule(app=model.app_names, choice=_choices, edit=_route_edits | st.none(), force=st.booleans())
    def edit_route(self, app: str, choice: int, edit: dict[str, Any] | None, force: bool) -> None:
        """Change one field of a route, or remove the route."""
        rules = self.config.rules(app)
        routes = dict(rules.routes) or {"rest": model.CATCH_ALL}
        name = list(routes)[choice % len(routes)]
        if edit is None:
            del routes[name]
        else:
            routes[name] = replace(routes[name], **edit)
        self._put(f"rules/{app}", replace(rules, routes=routes), force=force)

    @rule(name=model.policy_names, guards=model.policies | st.none(), force=st.booleans())
    def replace_policy(self, name: str, guards: tuple[Guard, ...] | None, force: bool) -> None:
        self._put(f"policies/{name}", guards, force=force)

    @rule(app=model.app_names, policy=st.none() | model.policy_names, force=st.booleans())
    def set_app_policy(self, app: str, policy: str | None, force: bool) -> None:
        self._patch(app, "policy", replace(self.config.app(app) or App(), policy=policy), force)

    @rule(app=model.app_names, needs_key=st.sampled_from((False, False, True)), force=st.booleans())
    def set_callers(self, app: str, needs_key: bool, force: bool) -> None:
        settings = replace(self.config.app(app) or App(), needs_key=needs_key)
        self._patch(app, "callers", settings, force)

    @rule(app=model.app_names, force=st.booleans())
    def reset_app(self, app: str, force: bool) -> None:
        """Replace or create an app with a request that omits every field."""
        self._write("PUT", f"apps/{app}", {}, {f"apps/{app}": App()}, force, omits_callers=True)

    @precondition(lambda self: all(map(self.config.app, APPS)))
    @rule(app=model.app_names, force=st.booleans())
    def delete_app(self, app: str, force: bool) -> None:
        change = {f"apps/{app}": None, f"rules/{app}": None}
        self._write("DELETE", f"apps/{app}", None, change, force)

    @rule(change=_changes, force=st.booleans())
    def apply(self, change: Change, force: bool) -> None:
        self._submit(lambda forced: self._send_change(change, forced), lambda: change, force)

    def _send_change(self, change: Change, force: bool) -> Answer:
        body: dict[str, Any] = {}
        for key, record in change.items():
            if record is None:
                body.setdefault("delete", []).append(self.name_of(key))
            else:
                kind, _, name = self.name_of(key).partition("/")
                body.setdefault(kind, {})[name] = model.document_of(key, record, self.name_of)
        return self.site.call("POST", "changes", body | {"force": force})

    @precondition(lambda self: self.history)
    @rule(age=st.sampled_from((1, 1, 1, 2, 3, 5)), force=st.booleans())
    def roll_back(self, age: int, force: bool) -> None:
        generation, before, after = self.history[-min(age, len(self.history))]

        def undo() -> Change:
            keys = (key for key in _KEYS if before.records.get(key) != after.records.get(key))
            change = {key: before.records.get(key) for key in keys}
            for app in APPS:
                old, new, current = before.app(app), after.app(app), self.config.app(app)
                has_later_callers = current and current.needs_key != (new or App()).needs_key
                if not (current and has_later_callers and f"apps/{app}" in change):
                    continue
                # A rollback never undoes a later edit to the callers, even by deleting the app.
                if old:
                    change[f"apps/{app}"] = replace(old, needs_key=current.needs_key)
                else:
                    del change[f"apps/{app}"]
                    if change.get(f"rules/{app}") is None:
                        change.pop(f"rules/{app}", None)
            return change

        keeps_guards = False

        def send(forced: bool) -> Answer:
            nonlocal keeps_guards
            body = {"generation": generation, "force": forced}
            answer = self.site.call("POST", "rollbacks", body)
            keeps_guards = answer.is_accepted and "a later change restricted" in str(answer.body)
            if keeps_guards:  # The model cannot express combined rules, so replace them.
                assert self._send_change(undo(), force=True).is_accepted
            return answer

        self._submit(send, undo, force, is_rollback=True)
        if keeps_guards:
            self.history.clear()

    @precondition(lambda self: self.may_take("invitation"))
    @rule(app=model.app_names, policy=st.none() | model.policy_names)
    def invite(self, app: str, policy: str | None) -> None:
        self.slow_steps["invitation"] += 1
        self._invite(app, policy)

    @precondition(lambda self: self.invitations and self.may_take("host"))
    @rule(choice=_choices)
    def start_or_stop_invited_host(self, choice: int) -> None:
        self.slow_steps["host"] += 1
        invitation = self.invitations[choice % len(self.invitations)]
        if invitation in self.invited_hosts:
            self.site.stop_host(self.invited_hosts.pop(invitation))
        else:
            self._start_invited_host(invitation)

    @precondition(lambda self: self.may_take("host"))
    @rule(app=model.app_names)
    def start_or_stop_direct_host(self, app: str) -> None:
        self.slow_steps["host"] += 1
        if app in self.direct_hosts:
            self.site.stop_host(self.direct_hosts.pop(app))
        else:
            self._start_direct_host(app)

    @precondition(lambda self: self.may_take("backup"))
    @rule()
    def back_up(self) -> None:
        self.slow_steps["backup"] += 1
        self._run_backup_command("create")
        self.backup = self.config, list(self.invitations)

    @precondition(
        lambda self: self.backup and self.backup[0] != self.config and self.may_take("restore")
    )
    @rule()
    def restore(self) -> None:
        """Go back to the backup, which opens nothing, and then reopen what it has kept closed."""
        assert self.backup is not None
        self.slow_steps["restore"] += 1
        # The backup may not know these hosts. A later step can start those that it does know.
        while self.invited_hosts:
            self.site.stop_host(self.invited_hosts.popitem()[1])
        output = self._run_backup_command("restore", "--force", "--only=state", "--json")
        report = json.loads(output.splitlines()[-1])  # It follows the warnings.
        previous = self.observed
        self.observed = self.site.observe({app: self.name_of(app) for app in APPS})
        self._check_guards(previous, lambda *_: False)
        if records := [item["record"] for item in report["kept_closed"]]:
            later = self.config.records.keys() - self.backup[0].records.keys()
            policies = (self.name_of(key) for key in later if key.startswith("policies/"))
            records += [path for path in policies if self.site.call("GET", path).is_accepted]
            self._run_backup_command("restore", *(f"--reopen={record}" for record in records))
        for app in filter(self.config.app, APPS):
            self.later_invitations[app] = []
        self.config, self.invitations = self.backup
        self.history.clear()
        self._check(lambda *_: True, reads_all=True)

    @precondition(lambda self: self.may_take("command"))
    @rule(app=model.app_names)
    def show_app(self, app: str) -> None:
        """Check that the CLI reports the access that the API does."""
        self.slow_steps["command"] += 1
        if self.config.app(app) is not None:
            endpoint = f"--endpoint=127.0.0.1:{self.site.gateway.internal_port}"
            output = self.site.run("apps", "show", self.name_of(app), endpoint)
            access = self.stored[f"apps/{app}"].body["access"]
            assert access["level"].replace("_", " ") in output
            assert access["message"] in " ".join(output.split())

    @rule(
        path=st.sampled_from(("/", "/admin/export", "/orgs/acme/admin")),
        user=st.sampled_from(("anna", "anna", "bo", "")),
    )
    def browse(self, path: str, user: str) -> None:
        """Open a page of each app, and enter the user's password in every form that lists them."""
        for app in APPS:
            self._browse(app, Probe(path, domain=BROWSER_DOMAIN), user)

    @precondition(lambda self: self.logins)
    @rule(app=model.app_names)
    def expire_cookies(self, app: str) -> None:
        self.browser.cookies[f"{self.name_of(app)}.{BROWSER_DOMAIN}"].clear()

    @precondition(lambda self: self.logins)
    @rule()
    def sign_out(self) -> None:
        """Sign out, but go on with a copy of the cookies."""
        stolen = self.browser.copy_cookies()
        page = self.browser.post(f"http://{API_HOSTNAME}/sign-out")
        assert b"You are signed out" in page.response.body, page
        self.browser.cookies.update(stolen)
        self.logins.clear()
        self.counts["sign-outs"] += 1

    def _browse(self, app: str, probe: Probe, user: str) -> None:
        settings, routes = self.config.app(app), self.config.candidates(app, probe)
        if settings is None or settings.needs_key or len(routes) != 1:
            return
        if self.config.meets_other_guards(app, probe):
            return
        (route,) = routes
        guards = self.config.guards(app, route)
        is_denied = any(
            it.refusal is Verdict.WRONG_NETWORK and not it.admits(probe) for it in guards
        )
        page = self.browser.open(f"http://{self.name_of(app)}.{probe.domain}{probe.path}")
        while (barrier := self.config.barrier(app, route, probe, self.logins)) and not is_denied:
            record, guard = barrier
            assert page.is_form == bool(guard.form_users), f"{app} has {barrier}, but got {page}"
            if user not in guard.form_users:
                break
            page = self.browser.enter_password(page, user, model.PASSWORD.decode())
            self.logins.add(Login(record, user))
            self.counts["passwords"] += 1
        is_refused = page.response.status in (401, 403, model.BLOCKED_STATUS)
        if is_denied:
            assert is_refused, f"{app} denies the address, but got {page}"
        else:
            is_stopped = page.is_form or is_refused
            assert is_stopped == bool(barrier), f"{app} has {barrier}, but got {page}"

    def teardown(self) -> None:
        """Remove what the example created, so that later backups stay small."""
        _log.info("example %d ends at %s", self.number, dict(self.counts))
        self.site.close()  # A failed step may have left responses unread.
        for hosts in (self.direct_hosts, self.invited_hosts):
            for host in hosts.values():
                self.site.stop_host(host)
        for invitation in self.invitations:
            self.site.call("DELETE", f"join-tokens/{invitation.token.token_id}?force=true")
        for host_id in self.enrolled:
            self.site.gateway.cluster.unenroll(host_id)
        body = {"delete": [self.name_of(key) for key in self.config.records], "force": True}
        self.site.call("POST", "changes", body)
        self.backup_file.unlink(missing_ok=True)

    def _replace_former_hosts(self, app: str) -> None:
        """Check that a new app has only the hosts invited since the deletion, and enroll again."""
        tokens = self.site.call("GET", "join-tokens").body["tokens"]
        valid = {token["token_id"] for token in tokens}
        for invitation in [each for each in self.invitations if each.app == app]:
            is_later = invitation in self.later_invitations[app]
            assert (invitation.token.token_id in valid) == is_later, invitation
            if not is_later:
                self.invitations.remove(invitation)
                if invitation in self.invited_hosts:
                    self.site.stop_host(self.invited_hosts.pop(invitation))
        app_id = self.name_of(app)
        cluster = self.site.gateway.cluster
        assert self.site.call("GET", f"enrollments/{cluster.cluster_id}/{app_id}").status == 404
        cluster.enroll(app_id, [app_id])

    def _start_direct_host(self, app: str) -> None:
        app_id = self.name_of(app)
        self.direct_hosts[app] = self.site.start_direct_host(app, app_id, host_id=app_id)

    def _start_invited_host(self, invitation: _Invitation) -> None:
        app, token = invitation
        self.invited_hosts[invitation] = self.site.start_invited_host(app, self.name_of(app), token)

    def _run_backup_command(self, action: str, *options: str) -> str:
        config = f"--config={self.site.gateway.config}"
        self.counts[f"backup {action}"] += 1
        return self.site.run("backup", action, str(self.backup_file), config, *options)

    def _invite(self, app: str, policy: str | None) -> None:
        def change() -> Change:
            current = self.config.app(app)
            if current is None and self.site.call("GET", self.name_of(f"apps/{app}")).is_accepted:
                return {f"apps/{app}": App(policy)}
            return {f"apps/{app}": replace(current, policy=policy)} if current and policy else {}

        def send(_: bool) -> Answer:
            body = {"apps": [self.name_of(app)], "policy": policy and self.name_of(policy)}
            answer = self.site.call("POST", "join-tokens", body)
            if answer.is_accepted:
                self.invitations.append(_Invitation(app, JoinToken.parse(answer.body["join"])))
                self.later_invitations[app].append(self.invitations[-1])
            return answer

        self._submit(send, change, force=False, can_roll_back=False)

    def _put(self, key: str, record: Record | None, *, force: bool = False) -> None:
        if record is None:
            self._write("DELETE", key, None, {key: None}, force)
        else:
            body = model.document_of(key, record, self.name_of)
            self._write("PUT", key, body, {key: record}, force)

    def _patch(self, app: str, field: str, settings: App, force: bool) -> None:
        key = f"apps/{app}"
        body = {field: model.document_of(key, settings, self.name_of)[field]}
        self._write("PATCH" if self.config.app(app) else "PUT", key, body, {key: settings}, force)

    def _write(
        self,
        method: str,
        key: str,
        body: object,
        change: Change,
        force: bool,
        *,
        omits_callers: bool = False,
    ) -> None:
        def send(forced: bool) -> Answer:
            return self.site.call(method, self._path(key) + ("?force=true" if forced else ""), body)

        self._submit(send, lambda: change, force, omits_callers=omits_callers)

    def _path(self, key: str) -> str:
        kind, _, name = self.name_of(key).partition("/")
        return f"apps/{name}/rules" if kind == "rules" else f"{kind}/{name}"

    def _submit(
        self,
        send: Callable[[bool], Answer],
        change: Callable[[], Change],
        force: bool,
        *,
        omits_callers: bool = False,
        can_roll_back: bool = True,
        is_rollback: bool = False,
    ) -> None:
        """Send a write, and check its result. `change` returns what an accepted write means."""
        before, answer = self.config, send(False)
        is_forced = force and answer.reason in _ASKS_FOR_FORCE
        if is_forced:
            self._check_refused(answer)
            answer = send(True)
            assert answer.reason not in _ASKS_FOR_FORCE, answer
        if not answer.is_accepted:
            self._check_refused(answer)
            return
        self.counts["forced" if is_forced else "accepted"] += 1
        self.config = before.with_change(change())
        if can_roll_back and self.config != before:
            self.history.append(_Revision(answer.generation, before, self.config))
        for app in APPS:
            if before.app(app) and not self.config.app(app):
                self.later_invitations[app] = []
            elif self.config.app(app) and not before.app(app) and self.observed and not is_rollback:
                self._replace_former_hosts(app)

        def may_admit(app: str, probe: Probe, refusal: Verdict) -> bool:
            if is_forced or not answer.warns_of_exposure:
                return is_forced
            if (before.app(app) or App()).needs_key:
                return not omits_callers
            return _was_widened(before, self.config, app, probe, refusal)

        if self.observed:  # Otherwise the example is still being set up.
            self._check(may_admit)

    # ---- invariants ----

    @invariant()
    def after_each_step(self) -> None:
        """Check the steps that made no write. A write is checked as soon as it is answered."""
        if not self.is_checked:
            self._check(lambda *_: False)
        self.is_checked = False
        self.counts["steps"] += 1

    def _check_refused(self, answer: Answer) -> None:
        self.counts[f"refused: {answer.reason}"] += 1
        if not self.observed:
            return
        observed, stored = self.observed, dict(self.stored)
        self._check(lambda *_: False, reads_all=True)
        assert self.observed == observed, f"a refused change affects requests: {answer}"
        for key in _KEYS:
            is_same = stored[key].body.get("etag") == self.stored[key].body.get("etag")
            assert is_same, f"a refused change wrote {key}: {answer}"

    def _check(self, may_admit: _MayAdmit, *, reads_all: bool = False) -> None:
        """Check all invariants. `may_admit` says whether the step may lift a probe's refusal."""
        previous = self.observed
        lagging: Observation = {}

        def is_settled() -> bool:
            self.observed = self.site.observe({app: self.name_of(app) for app in APPS})
            self._check_guards(previous, may_admit)
            lagging.clear()
            lagging.update(self._check_served())
            return not lagging

        try:
            # Only the effects of hosts that come and go may take a moment.
            wait_until(is_settled, description=lambda: f"hosts are not in effect: {lagging}")
            self._read_records(everything=reads_all)
            self._check_stored()
            for app in filter(self.config.app, APPS):
                self._check_access(app)
        except AssertionError, TimeoutError:
            # Hypothesis drops the error if timing keeps it from repeating the failure.
            states = (json.dumps(self._documents(it)) for it in (self.last_checked, self.config))
            _log.exception("records at the last check: %s\nexpected now: %s", *states)
            raise
        self.last_checked, self.is_checked = self.config, True

    def _read_records(self, *, everything: bool) -> None:
        """Read the apps, and the other records that have changed."""
        for key in _KEYS:
            is_changed = self.last_checked.records.get(key) is not self.config.records.get(key)
            if everything or is_changed or key.startswith("apps/") or key not in self.stored:
                self.stored[key] = self.site.call("GET", self._path(key))

    def _documents(self, config: Config) -> dict[str, model.Json]:
        records = config.records.items()
        return {key: model.document_of(key, record, self.name_of) for key, record in records}

    def _check_guards(self, previous: Observation, may_admit: _MayAdmit) -> None:
        for (app, probe), (refusal, _, _) in previous.items():
            outcome = self.observed[app, probe]
            if self.last_checked.meets_other_guards(app, probe):
                continue  # The other app's own probes show whether it loses a guard.
            if probe.is_anonymous and refusal in REFUSED and outcome.verdict in ADMITTED:
                message = f"a guard was lost without force: {app} {probe}: {refusal} -> {outcome}"
                assert may_admit(app, probe, refusal), message

    def _check_served(self) -> Observation:
        """Compare the outcomes with the records. Return those that differ only in their host."""
        hosted = {*self.direct_hosts, *(invitation.app for invitation in self.invited_hosts)}
        lagging = {}
        for (app, probe), outcome in self.observed.items():
            possible = self.config.outcomes(app, probe)
            served = {item for item in possible if item.verdict is Verdict.SERVED}
            expected = {
                Outcome(Verdict.NO_HOST) if item in served and item.app not in hosted else item
                for item in possible
            }
            if outcome not in expected:
                is_lagging = outcome in served or (served and outcome.verdict is Verdict.NO_HOST)
                assert is_lagging, f"not served: {app} {probe} got {outcome}, expected {expected}"
                lagging[app, probe] = outcome
        return lagging

    def _check_stored(self) -> None:
        documents = self._documents(self.config)
        for key, answer in self.stored.items():
            assert answer.is_accepted == (key in documents), f"not in effect: {key}: {answer}"
            for field, value in documents.get(key, {}).items():
                assert answer.body[field] == value, f"not in effect: {key}: {answer}"

    def _check_access(self, app: str) -> None:
        access = self.stored[f"apps/{app}"].body["access"]
        message = f"{app} is reported as {access}"
        for (name, probe), outcome in self.observed.items():
            if not probe.is_anonymous:
                continue
            if access["level"] == "private":
                gets_in = outcome.app == app or (name == app and outcome.verdict in ADMITTED)
                assert not gets_in, f"{message}, but {name} {probe} got {outcome}"
            elif access["level"] == "public" and name == app:
                if self.config.meets_other_guards(app, probe):
                    continue
                # A guard in front of a fixed error protects nothing.
                is_error = any(route.to == "broken" for route in self.config.candidates(app, probe))
                assert is_error or outcome.verdict not in REFUSED, f"{message}, but {probe} fails"
        # Probes cannot show that no request gets in, so the records decide the obvious cases.
        if _is_private(self.config, app):
            assert access["level"] == "private", message
        elif _is_public(self.config, app):
            assert access["level"] == "public", message


def _was_widened(before: Config, after: Config, app: str, probe: Probe, refusal: Verdict) -> bool:
    """Return whether a probe is now an exception of the same plugin that refused it before."""

    def guards(config: Config) -> list[Guard]:
        routes = config.candidates(app, probe)
        met = (guard for route in routes for guard in config.guards(app, route))
        return [guard for guard in met if guard.refusal is refusal]

    plugins = {name for guard in guards(before) for name in guard.entry}
    return any(guard.has_exceptions and plugins & guard.entry.keys() for guard in guards(after))


def _is_private(config: Config, app: str) -> bool:
    """Return whether every route needs a credential."""
    return (config.app(app) or App()).needs_key or all(
        any(
            guard.refusal is Verdict.NEEDS_CREDENTIAL and not guard.has_exceptions
            for guard in config.guards(app, route)
        )
        for route in config.routes(app)
    )


def _is_public(config: Config, app: str) -> bool:
    """Return whether every route sends to the app's hosts without a guard."""
    return not (config.app(app) or App()).needs_key and all(
        route.to == "hosts" and not any(config.guards(app, route)) for route in config.routes(app)
    )
