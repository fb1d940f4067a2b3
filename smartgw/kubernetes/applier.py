"""Makes the gateways' shared state match a translation.

The shared state is the only record of what the controller has created: whatever carries its label
and is no longer wanted gets removed. Deletions during downtime thus need no special handling.
"""

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from http import HTTPStatus
from typing import Final

from smartgw.client.client import segment
from smartgw.features.apps.holders import SERVED_LABEL, SITE_PREFIX
from smartgw.kubernetes.admin_client import AdminClient
from smartgw.kubernetes.compiler import (
    DesiredApp,
    Json,
    backend_id,
    backends_in,
    compile_backend,
    compile_site,
    fits,
    rejection,
    site_id,
)
from smartgw.kubernetes.early_guards import with_wanted_guards
from smartgw.kubernetes.limits import within_limits
from smartgw.kubernetes.listener_records import ListenerRecords
from smartgw.kubernetes.model import (
    DEFAULT_TENANT,
    GUARD_NOT_ENFORCED,
    ApplyOutcome,
    Backend,
    Certificate,
    ObjectCondition,
    Site,
    Source,
    Target,
    Translation,
    TranslationSettings,
)
from smartgw.kubernetes.ownership import (
    Action,
    StoredApp,
    app_body,
    conflict_cause,
    decide,
    holder_name,
    holds,
    outdated_verdicts,
    stored_app,
    unique_holder,
)
from smartgw_hosts.tunnel.inventory import BACKEND_PREFIX

_log = logging.getLogger(__name__)

_BATCH_SIZE: Final = 100
_ATTEMPTS: Final = 3
"""How often a batch is sent in one pass while other writers keep changing its apps."""
_EMPTIED: Final = "emptied"
"""The served digest of an unwanted site whose app cannot be deleted yet."""

type _Wanted = Mapping[str, DesiredApp | None]


class Applier:
    """Writes one controller's apps, certificates and listeners.

    Call `refresh` first, and then regularly. All methods may raise `Unavailable`, after which it is
    safe to call them again.

    Args:
        holder: The controller's name.
        cluster_uid: Identifies the Kubernetes cluster, in case another one uses the same name.
    """

    def __init__(self, api: AdminClient, *, holder: str, cluster_uid: str = "") -> None:
        self._api = api
        self._name = holder
        self._cluster_uid = cluster_uid
        self._holder = holder_name(holder)
        self._listeners = ListenerRecords(api, holder=self._holder)
        self._stored: dict[str, StoredApp] = {}
        self._stored_rules: dict[str, tuple[str, Json]] = {}
        """The rules of the sites that are not served as wanted, each with the app's ETag."""
        self._refusals: dict[str, tuple[str | None, str]] = {}
        """The digest and the error of each refused write, which waits for the next refresh."""
        self._compiled: dict[Site, DesiredApp] = {}
        self._base_domains: tuple[str, ...] = ()
        self._published: set[str] | None = None
        """The backends in the previous outcome, or None before the first one."""
        self._prepared: set[tuple[str, str]] = set()
        self._logged: set[str] = set()

    async def refresh(self) -> None:
        """Read what is stored, to notice the writes of other clusters and of operators."""
        apps = await self._api.list_all("/api/v3/apps", "apps", {"label": SERVED_LABEL})
        self._stored = {
            app["app_id"]: stored_app(app, app["etag"])
            for app in apps
            if app["app_id"].startswith((SITE_PREFIX, BACKEND_PREFIX))
        }
        self._refusals.clear()
        self._avoid_name_clash()
        await self._listeners.refresh()

    def _avoid_name_clash(self) -> None:
        holder = unique_holder(self._name, self._cluster_uid, self._stored.values())
        if holder not in (self._holder, holder_name(self._name)):
            _log.warning(
                "another Kubernetes cluster has used the name %s, so this controller is %s; if "
                "that cluster is gone, run: smartgw controller --release %s",
                self._name,
                holder,
                self._name,
            )
            self._holder = holder
            self._listeners = ListenerRecords(self._api, holder=holder)

    def site_tenants(self) -> dict[str, str]:
        """Return the tenant of each hostname that has a stored site with routes."""
        tenants: dict[str, str] = {}
        for app_id, stored in self._stored.items():
            if app_id.startswith(SITE_PREFIX) and stored.has_routes:
                fields = stored.fields
                # A tenant can edit its site's hostnames, so only the one in the app ID counts.
                for name in (app_id.removeprefix(SITE_PREFIX), *fields["hostnames"]):
                    site = Site(fields["listener"], name, stored.tenant, rules=())
                    if site_id(site) == app_id and (fields["label"] or name in fields["hostnames"]):
                        tenants[name] = stored.tenant
        return tenants

    def site_certificates(self) -> dict[tuple[str | None, str], str]:
        """Return the fingerprint of this controller's certificate by listener and hostname."""
        return self._listeners.fingerprints()

    async def apply(
        self,
        translation: Translation,
        policy: TranslationSettings,
        *,
        prepare: Callable[[Collection[Backend]], Awaitable[None]] | None = None,
        targeted_ports: Collection[int] = (),
    ) -> ApplyOutcome:
        """Write what differs from the translation, and remove what is no longer wanted.

        Args:
            prepare: Called with the backends of the sites that are about to appear or change.
            targeted_ports: The pool ports that Services currently forward to.
        """
        failures = _Failures()
        translation, excess = within_limits(translation)
        failures.add(*excess)
        compiled = self._compile(translation.sites, policy, failures)
        backends = self._wanted_backends(compiled.values(), policy)
        await self._converge(backends)
        usable = {
            app_id
            for app_id, wanted in backends.items()
            if holds(wanted, self._stored.get(app_id), self._holder)
        }
        sites = {
            site: self._without_failed_backends(site, app, policy, backends, usable, failures)
            for site, app in compiled.items()
        }
        if prepare is not None and (upcoming := self._upcoming_backends(sites.values(), policy)):
            await prepare(upcoming)
        await self._converge({app.app_id: app for app in sites.values()})
        in_use = await self._review(sites, failures)
        published = frozenset(backend for backend in in_use if self._can_publish(backend, policy))
        certificates = self._own_certificates(translation)
        failures.add(*await self._listeners.write_certificates(certificates, policy))
        ports, has_unused_ports = await self._listeners.assign_ports(
            translation.ports, policy, targeted_ports
        )

        # A site whose compilation failed keeps its stored content.
        await self._remove(SITE_PREFIX, keep={site_id(site) for site in translation.sites})
        keep = usable | {backend_id(backend) for backend in published}
        # A backend is removed only after the caller has had a chance to withdraw its pods.
        unused = self._held(BACKEND_PREFIX) - keep
        deferred = unused if self._published is None else unused & self._published
        self._published = {backend_id(backend) for backend in published}
        await self._remove(BACKEND_PREFIX, keep=keep | deferred)

        self._log_new(failures.verdicts.values())
        return ApplyOutcome(
            failures=failures.verdicts,
            ports=ports,
            backends=published,
            pending=bool(deferred) or has_unused_ports,
        )

    async def release(self) -> int:
        """Give up everything that this controller holds, and return the number of apps."""
        await self.refresh()
        count = len(self._held(""))
        await self._remove(SITE_PREFIX, keep=())
        await self._remove(BACKEND_PREFIX, keep=())
        await self._listeners.release()
        return count - len(self._held(""))

    def holders(self) -> set[str]:
        """Return the names of all controllers that hold an app."""
        return {name for stored in self._stored.values() for name in stored.holders}

    # ---- what is wanted ----

    def _compile(
        self, sites: Iterable[Site], policy: TranslationSettings, failures: _Failures
    ) -> dict[Site, DesiredApp]:
        previous = self._compiled if policy.base_domains == self._base_domains else {}
        compiled = {}
        for site in sites:
            try:
                compiled[site] = app = previous.get(site) or compile_site(site, policy)
            except Exception:
                _log.exception("failed to compile the routes of %s", site.hostname)
                message = f"the routes of {site.hostname} are not updated; see the controller's log"
                failures.add(*(rejection(rule.source, "Invalid", message) for rule in site.rules))
            else:
                failures.add(*app.failures.values())
        self._compiled = compiled
        self._base_domains = policy.base_domains
        return compiled

    def _wanted_backends(
        self, sites: Iterable[DesiredApp], policy: TranslationSettings
    ) -> dict[str, DesiredApp]:
        """Return the backends of the sites that this controller holds or is about to hold."""
        backends: dict[str, Backend] = {}
        for site in sites:
            if self._may_hold(site):
                for backend in site.backends:
                    app_id = backend_id(backend)
                    if backend.sticky or app_id not in backends:
                        backends[app_id] = backend
        return {
            app_id: compile_backend(backend, policy.tenant(backend.namespace))
            for app_id, backend in backends.items()
        }

    def _may_hold(self, site: DesiredApp) -> bool:
        stored = self._stored.get(site.app_id)
        joins = decide(site, stored, self._holder) in (Action.WRITE, Action.RELABEL)
        return joins or holds(site, stored, self._holder)

    def _without_failed_backends(
        self,
        site: Site,
        app: DesiredApp,
        policy: TranslationSettings,
        backends: Mapping[str, DesiredApp],
        usable: Collection[str],
        failures: _Failures,
    ) -> DesiredApp:
        """Return a site that answers 500 for the backends that could not be registered."""
        failed = {
            backend: app_id
            for backend in app.backends
            if (app_id := backend_id(backend)) in backends and app_id not in usable
        }
        if not failed:
            return app
        rules = []
        for rule in site.rules:
            targets: list[Target] = []
            for target, weight in rule.targets:
                if isinstance(target, Backend) and target in failed:
                    cause = self._cause(backends[failed[target]])
                    message = f"Service {target.namespace}/{target.service} is not served: {cause}"
                    verdict = rejection(rule.source, "BackendNotRegistered", message)
                    failures.add(replace(verdict, type="ResolvedRefs"))
                    targets.append((500, weight))
                else:
                    targets.append((target, weight))
            rules.append(replace(rule, targets=tuple(targets)))
        return compile_site(replace(site, rules=tuple(rules)), policy)

    def _upcoming_backends(
        self, sites: Iterable[DesiredApp], policy: TranslationSettings
    ) -> set[Backend]:
        changing = {
            (site.app_id, site.digest): site
            for site in sites
            if (stored := self._stored.get(site.app_id)) is None
            or (stored.served != site.digest and holds(site, stored, self._holder))
        }
        # A site that the gateways keep refusing must not delay every pass.
        due = [site for key, site in changing.items() if key not in self._prepared]
        self._prepared = set(changing)
        return {
            backend
            for site in due
            for backend in site.backends
            if self._can_publish(backend, policy)
        }

    def _can_publish(self, backend: Backend, policy: TranslationSettings) -> bool:
        """Return whether pods may join a backend's app, which must be in their own tenant."""
        stored = self._stored.get(backend_id(backend))
        return (
            stored is not None
            and self._holder in stored.holders
            and stored.tenant == policy.tenant(backend.namespace)
        )

    def _own_certificates(self, translation: Translation) -> Iterator[Certificate]:
        """Yield the certificates without the Ingress hostnames that other apps serve.

        A supplied certificate takes precedence, so it would replace that app's certificate.
        """
        own = {
            (site.listener, site.hostname)
            for site in translation.sites
            if (stored := self._stored.get(site_id(site))) is not None
            and stored.owns_hostname
            and stored.tenant == site.tenant
            and self._holder in stored.holders
        }
        for certificate in translation.certificates:
            if certificate.source.kind != "Ingress":
                yield certificate
            elif hostnames := tuple(
                name for name in certificate.hostnames if (certificate.listener, name) in own
            ):
                yield replace(certificate, hostnames=hostnames)

    # ---- what is served ----

    async def _review(self, sites: Mapping[Site, DesiredApp], failures: _Failures) -> set[Backend]:
        """Report the sites that are not served as wanted, and return the backends in use.

        A site that this controller does not hold contributes no backends. Otherwise, another
        cluster's routes could reach our pods without the guards that our objects ask for.
        """
        backends: set[Backend] = set()
        cached = self._stored_rules
        self._stored_rules = {}
        for site, wanted in sites.items():
            stored = self._stored.get(wanted.app_id)
            is_holder = holds(wanted, stored, self._holder)
            if is_holder:
                backends |= wanted.backends
            if stored is None:
                message = f"{site.hostname} is not served, because {self._cause(wanted)}"
                sources = [*wanted.sources.values()] or [*filter(None, [site.gateway])]
                failures.add(*(rejection(source, "Refused", message) for source in sources))
            elif not is_holder or stored.served != wanted.digest:
                etag, rules = cached.get(wanted.app_id, ("", {}))
                if etag != stored.etag:
                    rules = await self._read_rules(wanted.app_id)
                self._stored_rules[wanted.app_id] = (stored.etag, rules)
                if is_holder:
                    backends |= backends_in(rules)
                failures.add(
                    *outdated_verdicts(
                        wanted,
                        stored,
                        rules,
                        hostname=site.hostname,
                        cause=self._cause(wanted),
                        is_holder=is_holder,
                    )
                )
        return backends

    def _cause(self, wanted: DesiredApp) -> str:
        """Return why an app is not stored as wanted."""
        digest, error = self._refusals.get(wanted.app_id, (None, ""))
        if digest == wanted.digest:
            return f"the gateway refused the app {wanted.app_id}: {error}"
        stored = self._stored.get(wanted.app_id)
        if stored is None:
            return f"the app {wanted.app_id} is not stored yet; the controller will try again"
        return conflict_cause(wanted, stored, self._holder)

    async def _read_rules(self, app_id: str) -> Json:
        return await self._api.find(f"/api/v3/apps/{segment(app_id)}/rules") or {}

    async def _read_app(self, app_id: str) -> None:
        app = await self._api.find(f"/api/v3/apps/{segment(app_id)}")
        if app is None:
            self._stored.pop(app_id, None)
        else:
            self._stored[app_id] = stored_app(app, app["etag"])

    def _held(self, prefix: str) -> set[str]:
        return {
            app_id
            for app_id, stored in self._stored.items()
            if app_id.startswith(prefix) and self._holder in stored.holders
        }

    def _log_new(self, verdicts: Iterable[ObjectCondition]) -> None:
        lines = {f"{verdict.source}: {verdict.message}": verdict for verdict in verdicts}
        for line in sorted(lines.keys() - self._logged):
            is_exposed = lines[line].reason == GUARD_NOT_ENFORCED
            _log.log(logging.ERROR if is_exposed else logging.WARNING, "%s", line)
        self._logged = set(lines)

    # ---- writing ----

    async def _remove(self, prefix: str, *, keep: Collection[str]) -> None:
        unwanted = self._held(prefix).difference(keep)
        await self._converge(dict.fromkeys(unwanted))
        if prefix == SITE_PREFIX:
            for app_id in unwanted & self._refusals.keys():
                await self._empty(app_id)

    async def _empty(self, app_id: str) -> None:
        """Remove the routes of a site that cannot be deleted, for example because of a domain."""
        stored = self._stored.get(app_id)
        if decide(None, stored, self._holder) is not Action.DELETE:
            return
        assert stored is not None
        if stored.served != _EMPTIED:
            _log.warning("cannot delete %s: %s", app_id, self._refusals[app_id][1])
            app = {"tenant": stored.fields["tenant"]}
            await self._converge({app_id: DesiredApp(app_id, app, rules={}, digest=_EMPTIED)})

    async def _converge(self, wanted: _Wanted) -> None:
        """Write the apps that need it. None means that an app is not wanted."""
        # An app whose tenant changes is deleted as the old tenant, and then created as the new one.
        for _ in range(2):
            by_tenant = defaultdict[str, list[str]](list)
            # Existing apps come first, so that refused new ones cannot use up the write quota.
            for app_id in sorted(self._due(wanted), key=lambda key: (key not in self._stored, key)):
                by_tenant[self._tenant_of(app_id, wanted[app_id])].append(app_id)
            for tenant, due in by_tenant.items():
                for start in range(0, len(due), _BATCH_SIZE):
                    batch = due[start : start + _BATCH_SIZE]
                    await self._send({app_id: wanted[app_id] for app_id in batch}, tenant)

    def _tenant_of(self, app_id: str, wanted: DesiredApp | None) -> str:
        """Return the tenant for which the next write to an app is made."""
        if (stored := self._stored.get(app_id)) is not None:
            return stored.tenant
        assert wanted is not None
        return wanted.app["tenant"] or DEFAULT_TENANT

    def _due(self, wanted: _Wanted) -> dict[str, Action]:
        actions: dict[str, Action] = {}
        for app_id, app in wanted.items():
            action = decide(app, self._stored.get(app_id), self._holder)
            if action is Action.NOTHING and app is not None and self._lacks_cluster_uid(app):
                action = Action.RELABEL
            refusal = self._refusals.get(app_id)
            is_refused = refusal is not None and refusal[0] == (app and app.digest)
            if action is not Action.NOTHING and not is_refused:
                actions[app_id] = action
        return actions

    def _lacks_cluster_uid(self, app: DesiredApp) -> bool:
        stored = self._stored.get(app.app_id)
        if not self._cluster_uid or stored is None:
            return False
        return holds(app, stored, self._holder) and not stored.cluster_of(self._holder)

    async def _send(self, wanted: _Wanted, tenant: str) -> None:
        """Write a batch. If the gateway refuses it, write everything but the apps at fault."""
        for _ in range(_ATTEMPTS):
            actions = {
                app_id: action
                for app_id, action in self._due(wanted).items()
                if self._tenant_of(app_id, wanted[app_id]) == tenant
            }
            if not actions:
                return
            change = await self._change(actions, wanted)
            response = await self._api.request("POST", "/api/v3/changes", change, tenant=tenant)
            if response.status == HTTPStatus.OK:
                await self._remember(actions, change["apps"], response.body["etags"])
            elif response.status == HTTPStatus.PRECONDITION_FAILED:
                for name in response.detail("records"):
                    await self._read_app(name.removeprefix("apps/"))
            elif len(actions) == 1 or response.status == HTTPStatus.TOO_MANY_REQUESTS:
                for app_id in actions:
                    app = wanted[app_id]
                    self._refusals[app_id] = (None if app is None else app.digest, response.error)
            else:
                for half in _halves(list(actions)):
                    await self._send({app_id: wanted[app_id] for app_id in half}, tenant)
                return

    async def _change(self, actions: Mapping[str, Action], wanted: _Wanted) -> Json:
        """Return a change that stores each app together with its rules."""
        change: Json = {"apps": {}, "rules": {}, "delete": [], "if_match": {}}
        for app_id, action in actions.items():
            app = wanted[app_id]
            stored = self._stored.get(app_id)
            change["if_match"][f"apps/{app_id}"] = None if stored is None else stored.etag
            if action is Action.DELETE:
                change["delete"] += (f"rules/{app_id}", f"apps/{app_id}")
                continue
            missing: list[str] = []
            if action is Action.RELABEL and app is not None and app.rules is not None:
                rules, added = with_wanted_guards(await self._read_rules(app_id), app.rules)
                if added and fits(rules):
                    change["rules"][app_id] = rules
                else:
                    missing = [guard.description for guard in added]
            change["apps"][app_id] = app_body(
                action,
                app,
                stored,
                self._holder,
                cluster_uid=self._cluster_uid,
                guards=missing,
                adds_guards=app_id in change["rules"],
            )
            if action is Action.WRITE and app is not None and app.rules is not None:
                change["rules"][app_id] = app.rules
        # The objects decide which guards a site has. A forced deletion would also delete domains.
        change["force"] = not change["delete"]
        return change | {"note": f"Kubernetes controller {self._holder}"}

    async def _remember(
        self, app_ids: Iterable[str], bodies: Mapping[str, Json], etags: Mapping[str, str]
    ) -> None:
        for app_id in app_ids:
            if app_id not in bodies:
                del self._stored[app_id]
            elif (etag := etags.get(f"apps/{app_id}")) is not None:
                self._stored[app_id] = stored_app(bodies[app_id], etag)
            else:
                await self._read_app(app_id)


class _Failures:
    """Keeps the first failure of each object, unless a later one reports a missing guard."""

    def __init__(self) -> None:
        self.verdicts: dict[Source, ObjectCondition] = {}

    def add(self, *verdicts: ObjectCondition) -> None:
        for verdict in verdicts:
            first = self.verdicts.setdefault(verdict.source, verdict)
            if verdict.reason == GUARD_NOT_ENFORCED != first.reason:
                self.verdicts[verdict.source] = verdict


def _halves(items: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    middle = len(items) // 2
    return items[:middle], items[middle:]
