"""Translates Ingress objects into sites."""

from collections import ChainMap, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from hashlib import sha256
from typing import Final
from urllib.parse import urlsplit

from smartgw.base.hostnames import is_hostname, kubernetes_service
from smartgw.features.certificates.supplied.checks import check_certificate, check_size
from smartgw.kubernetes.annotations import (
    INVALID,
    PREFIX,
    UNSUPPORTED,
    CanaryAnnotations,
    Note,
    Options,
    canary_notes,
    is_canary,
    named_secrets,
    read_annotations,
)
from smartgw.kubernetes.backends import BackendResolver
from smartgw.kubernetes.compiler import rejection
from smartgw.kubernetes.gateways import covering_hostnames
from smartgw.kubernetes.ingress_aliases import CHALLENGE_PATH, REDIRECT_TO, expand_aliases
from smartgw.kubernetes.ingress_classes import Classes, class_listener, class_ports
from smartgw.kubernetes.ingress_paths import (
    Path,
    is_redirect,
    literal_path,
    literal_start,
    refused_path,
    regex_path,
)
from smartgw.kubernetes.limits import (
    MAX_NAMED_SECRETS,
    MAX_RULES,
    TOO_MANY_REGEXES,
    TranslationBudget,
)
from smartgw.kubernetes.model import (
    ANY_HOSTNAME,
    DEFAULT_TENANT,
    FORCE_ANNOTATION,
    NO_ADDRESS,
    Backend,
    Certificate,
    Match,
    ObjectCondition,
    Rule,
    Site,
    Source,
    Target,
    Translation,
    TranslationSettings,
    plugin,
)
from smartgw.kubernetes.objects import Fields, Key, Manifest, Objects
from smartgw.kubernetes.references import Invalid, check_policy, policy_name
from smartgw.kubernetes.snippets import PROXY_HEADERS
from smartgw.routing.rules.regex import MAX_LENGTH, MAX_REGEXES, Regex
from smartgw_hosts.protocol.ids import safe_repr
from smartgw_hosts.spelling import is_on

SEPARATOR: Final = ". "
"""Separates the problems in the message of a verdict."""

_USE_SERVICE: Final = "use the Service's URL, such as http://NAME.NAMESPACE.svc/auth"
_NOT_FOUND: Final = 404
_UNAVAILABLE: Final = 503
_CHECKED_CERTIFICATES: Final = 4_096
"""How many results to cache, because checking a private key takes milliseconds."""
_MAX_EXPANDED_BYTES: Final = 2 << 20
"""The limit on the size of an Ingress's annotations multiplied by the number of its paths."""
_MAX_NAMED_CERTIFICATES: Final = 8
"""How many of an Ingress's TLS Secrets may be read by name, which takes a request each."""
_ROOT: Final = Match(path="/", exact=True)
_DEFAULT_PATH: Final = Path(((Match(), None),), length=0)
_EVERY_PATH: Final = replace(_DEFAULT_PATH, length=MAX_LENGTH + 1, approximate=True)
_PREFLIGHT: Final = plugin({"respond": {"status": 204}})
_HTTPS_REDIRECT: Final = plugin({"https_redirect": {}})
_PROXY_HEADERS: Final = plugin({"headers": {"request": {"set": PROXY_HEADERS}}})

type _Place = tuple[str, Match, bool]


@dataclass(slots=True, eq=False)
class _Ingress:
    """An Ingress while it is being translated.

    Attributes:
        rejections, unresolved: pairs of a reason and a message.
        secrets: for each hostname with TLS, the name of its Secret, if it names one.
        default_secret: the default certificate of its class.
        logins: the `forward_auth` plugin for each hostname.
        redirects: the plugin for each hostname that only redirects to another one.
    """

    manifest: Manifest
    tenant: str
    default_secret: Key | None = None
    named_policy: str | None = None
    options: Options = field(default_factory=Options)
    entries: list[_Entry] = field(default_factory=list)
    secrets: dict[str, str | None] = field(default_factory=dict)
    logins: dict[str, str] = field(default_factory=dict)
    redirects: dict[str, str] = field(default_factory=dict)
    rejections: list[tuple[str, str]] = field(default_factory=list)
    unresolved: list[tuple[str, str]] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @property
    def hostnames(self) -> list[str]:
        return sorted({entry.hostname for entry in self.entries})

    def add_notes(self, notes: list[Note]) -> None:
        for note in notes:
            if note.reason is None:
                self.warnings.append(str(note))
            else:
                self.rejections.append((note.reason, str(note)))

    def verdicts(self) -> Iterator[ObjectCondition]:
        source = self.manifest.source
        for kind, problems in (("Accepted", self.rejections), ("ResolvedRefs", self.unresolved)):
            yield ObjectCondition(
                source=source,
                scope=None,
                type=kind,
                ok=not problems,
                reason=problems[0][0] if problems else kind,
                message=SEPARATOR.join(dict.fromkeys(message for _, message in problems)),
            )
        if self.warnings:
            message = SEPARATOR.join(dict.fromkeys(self.warnings))
            yield ObjectCondition(
                source, None, "Warning", ok=False, reason="Ignored", message=message
            )


@dataclass(eq=False)
class _Entry:
    """A path of an Ingress on one hostname, or its default backend."""

    ingress: _Ingress
    hostname: str
    index: tuple[int, int]
    path: Path
    backend: Backend | int
    item: Fields | None = None
    """The path as written, or None for a default backend."""
    canary: _Entry | None = None

    @property
    def match(self) -> Match:
        return self.path.match

    @property
    def text(self) -> str:
        """The path as written, or "" for a default backend."""
        return "" if self.item is None else self.item.get("path") or "/"

    @cached_property
    def start(self) -> str:
        return literal_start(self.text)

    @property
    def target(self) -> str | None:
        """The rewrite target, which ingress-nginx ignores if it equals the path."""
        target = self.ingress.options.rewrite_target
        return None if target == self.text else target

    @property
    def place(self) -> _Place:
        """Equal for entries that compete for the same requests."""
        return self.hostname, self.match, self.item is None

    def rank(self) -> tuple[object, ...]:
        """The sort key for precedence: longest path first, then exact, then oldest."""
        # A rejected regular expression closes more than it means. That may displace the paths of
        # other Ingresses only if they would otherwise serve what it protects.
        gives_way = self.path.approximate and not self.ingress.options.protected
        length = len(self.match.path) if gives_way else self.path.length
        seniority = self.ingress.manifest.source.seniority
        # Among paths of equal length, ingress-nginx uses reverse alphabetical order.
        reverse = [-ord(character) for character in self.match.path]
        return -length, reverse, not self.match.exact, gives_way, seniority, self.index


def _served_ingresses(objects: Objects, classes: Classes, *, offline: bool) -> list[Manifest]:
    """Return the Ingresses to translate, oldest first, with the defaults of their classes."""
    ingresses = [
        classes.with_defaults(ingress)
        for ingress in objects.ingresses.values()
        if offline or classes.name_of(ingress) in classes.served
    ]
    return sorted(ingresses, key=lambda ingress: ingress.source.seniority)


def missing_secrets(objects: Objects, policy: TranslationSettings) -> set[Key]:
    """Return the Secrets that `translate_ingresses` needs and `objects.secrets` lacks."""
    by_namespace = defaultdict[str, set[Key]](set)
    for ingress in _served_ingresses(objects, Classes(objects, policy), offline=False):
        keys = by_namespace[ingress.source.namespace]
        if len(keys) >= MAX_NAMED_SECRETS:
            continue
        names = {item.get("secretName") for item in ingress.spec.get("tls") or ()}
        certificates = sorted((ingress.source.namespace, name) for name in names if name)
        missing = [key for key in certificates if key not in objects.secrets]
        keys.update(missing[:_MAX_NAMED_CERTIFICATES])
        keys.update(key for key in named_secrets(ingress) if key not in objects.secrets)
    defaults = {each.default_secret for each in policy.classes.values() if each.default_secret}
    return defaults.difference(objects.secrets).union(*by_namespace.values())


def translate_ingresses(
    objects: Objects, policy: TranslationSettings, *, offline: bool = False
) -> Translation:
    """Translate the Ingresses of our classes.

    Each Ingress gets the verdicts `Accepted` and `ResolvedRefs`, and `Warning` if a part of it is
    ignored. The paths of an Ingress that is not accepted respond with 503.

    Args:
        offline: translate the Ingresses of every class, and assume that missing Services and
            Secrets exist.
    """
    classes = Classes(objects, policy)
    # A class keeps its address while it has no Ingresses.
    groups: dict[Source | None, list[Manifest]] = {
        classes.owner(name): [] for name in sorted(classes.served)
    }
    for ingress in _served_ingresses(objects, classes, offline=offline):
        groups.setdefault(classes.owner(classes.name_of(ingress)), []).append(ingress)
    translation = Translation()
    backends = BackendResolver(objects, policy)
    budget = TranslationBudget()
    translators = []
    for owner, manifests in groups.items():
        sources = [manifest.source for manifest in manifests]
        if owner is not None and not policy.local_gateways:
            message = (
                f"{owner} has its own address, which needs gateways in this Kubernetes cluster; "
                f"if it is public, set controller.classes.{owner.name}.address to shared"
            )
            verdicts = tuple(rejection(source, NO_ADDRESS, message) for source in sources)
            translation += Translation(verdicts=verdicts)
            continue
        translator = _Translator(objects, policy, classes, backends, budget, owner, offline=offline)
        translator.read(manifests)
        translators.append(translator)
        if owner is not None:
            translation += Translation(
                ports=class_ports(owner),
                services={owner: classes.settings(owner.name).service},
                address_owners=dict.fromkeys(sources, owner),
            )
    return sum((each.translate(translators) for each in translators), translation)


class _Translator:
    """Translates the Ingresses at one address. `owner` is None for the shared address."""

    def __init__(
        self,
        objects: Objects,
        policy: TranslationSettings,
        classes: Classes,
        backends: BackendResolver,
        budget: TranslationBudget,
        owner: Source | None,
        *,
        offline: bool,
    ) -> None:
        self._classes = classes
        self._owner = owner
        self._listener = None if owner is None else class_listener(owner)
        self._objects = objects
        self._policy = policy
        self._offline = offline
        self._backends = backends
        self._budget = budget
        self._tenants = {**policy.site_tenants, ANY_HOSTNAME: DEFAULT_TENANT}
        self._entries: dict[str, list[_Entry]] = {}
        """The entries of each hostname, in order of precedence."""
        self._winners: dict[_Place, _Entry] = {}
        self._certificates: dict[str, Certificate] = {}
        self._ingresses: list[_Ingress] = []
        self._login_entries = ChainMap(self._entries)

    def read(self, manifests: list[Manifest]) -> None:
        for manifest, warnings in expand_aliases(manifests, self._policy):
            ingress = self._read(manifest)
            ingress.warnings += warnings
            self._ingresses.append(ingress)
        primaries = [ingress for ingress in self._ingresses if not is_canary(ingress.manifest)]
        for ingress in primaries:
            self._add_certificates(ingress)
            for entry in ingress.entries:
                self._entries.setdefault(entry.hostname, []).append(entry)
        _translate_paths(self._ingresses, self._budget)
        for entries in self._entries.values():
            _reject_unguarded(entries)
        self._drop_duplicates()
        for ingress in primaries:
            self._keep_certificates(ingress)
        for ingress in primaries:
            self._add_default_certificates(ingress)

    def translate(self, others: list[_Translator]) -> Translation:
        """Translate what was read. A login server may be at the address of one of the `others`."""
        self._login_entries.maps += [other._entries for other in others]
        for ingress in self._ingresses:
            if is_canary(ingress.manifest):
                self._attach_canary(ingress)
            else:
                self._resolve_login(ingress)
        for entries in self._entries.values():
            _warn_about_hidden_guards(entries[:MAX_REGEXES], self._budget)
        return Translation(
            sites=tuple(map(self._site, sorted(self._entries))),
            certificates=_merged(self._certificates, self._listener),
            verdicts=tuple(verdict for each in self._ingresses for verdict in each.verdicts()),
        )

    def _read(self, manifest: Manifest) -> _Ingress:
        ingress = _Ingress(
            manifest,
            tenant=self._policy.tenant(manifest.source.namespace),
            default_secret=self._classes.settings(self._classes.name_of(manifest)).default_secret,
        )
        try:
            ingress.options = read_annotations(
                manifest, self._objects.secrets, offline=self._offline
            )
        except Exception as error:
            # One object must not stop the others. The error's text may quote a Secret.
            message = f"the annotations cannot be read ({type(error).__name__})"
            ingress.options.protected = True
            ingress.rejections.append((INVALID, message))
        ingress.add_notes(ingress.options.notes)
        self._read_policy(ingress)
        try:
            self._read_paths(ingress)
            self._read_tls(ingress)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            # The API server validates objects, but files can contain anything.
            cause = f"the field {error} is missing" if isinstance(error, KeyError) else repr(error)
            advice = "rewrite it for networking.k8s.io/v1, where a backend has service.name"
            hint = f"; {advice}" if error.args == ("service",) else ""
            ingress.rejections.append(("Invalid", f"not a valid v1 Ingress: {cause}{hint}"))
        return ingress

    def _read_policy(self, ingress: _Ingress) -> None:
        try:
            name = ingress.named_policy = policy_name(ingress.manifest)
            if name is None:
                return
            if not self._offline:
                check_policy(self._policy, ingress.manifest.source.namespace, name)
            ingress.options.guards.insert(0, plugin({"policy": name}))
        except Invalid as error:
            ingress.rejections.append((error.reason, error.message))
        ingress.options.protected = True

    def _read_paths(self, ingress: _Ingress) -> None:
        spec = ingress.manifest.spec
        if not spec.get("rules") and not spec.get("defaultBackend"):
            ingress.rejections.append(("Invalid", "needs spec.rules or spec.defaultBackend"))
            return
        rules = spec.get("rules") or [{}]
        if excess := _size_error(ingress, rules, self._budget):
            ingress.rejections.append(("TooManyRules", excess))
            ingress.options.protected |= bool(ingress.options.locations)
            ingress.options.locations = []
        for rule_index, rule in enumerate(rules):
            hostname = rule.get("host") or ANY_HOSTNAME
            if not self._claim(ingress, hostname):
                continue
            if excess:
                ingress.entries.append(_Entry(ingress, hostname, (0, 0), _EVERY_PATH, _UNAVAILABLE))
                continue
            if REDIRECT_TO in rule:
                url = f"{{scheme}}://{rule[REDIRECT_TO]}{{path}}{{query}}"
                ingress.redirects[hostname] = plugin({"redirect": {"to": url, "status": 308}})
            for path_index, item in enumerate((rule.get("http") or {}).get("paths") or ()):
                path_type = item.get("pathType") or "ImplementationSpecific"
                path = literal_path(item.get("path") or "/", path_type)
                backend = self._backend(ingress, item["backend"])
                index = rule_index, path_index
                ingress.entries.append(_Entry(ingress, hostname, index, path, backend, item))
            if spec.get("defaultBackend"):
                backend = self._backend(ingress, spec["defaultBackend"])
                index = len(rules), 0
                ingress.entries.append(_Entry(ingress, hostname, index, _DEFAULT_PATH, backend))
            elif not rule.get("http"):
                _add_bare_host(ingress, hostname, rule_index)

    def _claim(self, ingress: _Ingress, hostname: str) -> bool:
        """Give a hostname to the tenant of an Ingress, or else reject the Ingress."""
        namespace = ingress.manifest.source.namespace
        if hostname != ANY_HOSTNAME and not is_hostname(hostname.replace("*.", "x.", 1)):
            problem = "InvalidHostname", f"{safe_repr(hostname)} must be a name like shop.example"
        elif not self._policy.allows_hostname(namespace, hostname):
            problem = "HostnameNotAllowed", f"{hostname} is reserved for another namespace"
        elif (
            # Otherwise, `*.com` would keep all other tenants from adding hostnames below it.
            hostname.startswith("*.")
            and ingress.tenant != DEFAULT_TENANT
            and not self._policy.is_reserved(hostname)
        ):
            fix = "list exact hosts, or have it reserved for this namespace"
            problem = "HostnameNotAllowed", f"the wildcard {hostname} is not reserved; {fix}"
        elif self._tenants.setdefault(hostname, ingress.tenant) == ingress.tenant:
            return True
        elif hostname == ANY_HOSTNAME:
            problem = "HostnameNotAllowed", "only the default tenant may omit the host; add one"
        else:
            problem = "HostnameNotAllowed", f"{hostname} belongs to another tenant"
        ingress.rejections.append(problem)
        return False

    def _backend(self, ingress: _Ingress, reference: Fields) -> Backend | int:
        if "resource" in reference:
            ingress.unresolved.append(("InvalidKind", "a backend must be a Service"))
            return _UNAVAILABLE
        namespace = ingress.manifest.source.namespace
        name = reference["service"]["name"]
        port = reference["service"]["port"].get("number") or reference["service"]["port"]["name"]
        if self._offline and (namespace, name) not in self._objects.services:
            return Backend(namespace, name, port if isinstance(port, int) else 80)
        try:
            options = ingress.options.backend
            return self._backends.resolve((namespace, name), port, [ingress.named_policy], options)
        except Invalid as error:
            ingress.unresolved.append((error.reason, error.message))
            return _UNAVAILABLE

    def _read_tls(self, ingress: _Ingress) -> None:
        items = ingress.manifest.spec.get("tls") or ()
        secrets: dict[str, str | None] = {}
        for item in items:
            for pattern in item.get("hosts") or [ANY_HOSTNAME]:
                secrets.setdefault(pattern, item.get("secretName") or None)
        used = set()
        for hostname in ingress.hostnames:
            wildcard = "*." + hostname.partition(".")[2]
            if patterns := [name for name in (hostname, wildcard, ANY_HOSTNAME) if name in secrets]:
                ingress.secrets[hostname] = secrets[patterns[0]]
                used.update(patterns)
            elif items and hostname != ANY_HOSTNAME:
                self._read_unlisted_host(ingress, hostname, items[0].get("secretName") or "")
        for pattern in sorted(secrets.keys() - used):
            ingress.warnings.append(f"tls: no rule has the host {safe_repr(pattern)}")

    def _read_unlisted_host(self, ingress: _Ingress, hostname: str, name: str) -> None:
        """Serve a hostname that `tls` omits with this Secret or the default, as nginx does."""
        source = ingress.manifest.source
        try:
            _certificate(source, self._objects.secrets.get((source.namespace, name)), hostname)
        except ValueError:
            ingress.warnings.append(f"tls: does not list {hostname}; add it with its Secret")
            if ingress.default_secret is not None:
                ingress.secrets[hostname] = None
        else:
            ingress.secrets[hostname] = name

    def _add_certificates(self, ingress: _Ingress) -> None:
        source = ingress.manifest.source
        for hostname, name in ingress.secrets.items():
            if name is None:
                continue
            secret = self._objects.secrets.get((source.namespace, name))
            if secret is None and self._offline:
                continue
            try:
                certificate = _certificate(source, secret, hostname)
            except ValueError as error:
                ingress.unresolved.append(("InvalidCertificateRef", f"Secret {name}: {error}"))
            else:
                self._certificates.setdefault(hostname, certificate)

    def _keep_certificates(self, ingress: _Ingress) -> None:
        """Keep serving the previous Secret, for as long as it exists, until a new one is usable."""
        source = ingress.manifest.source
        for hostname, name in ingress.secrets.items():
            fingerprint = self._policy.site_certificates.get((self._listener, hostname))
            if name and fingerprint and hostname not in self._certificates:
                for secret in self._secrets_by_fingerprint.get((source.namespace, fingerprint), ()):
                    with suppress(ValueError):
                        self._certificates[hostname] = _certificate(source, secret, hostname)
                        break

    def _add_default_certificates(self, ingress: _Ingress) -> None:
        """Use the class's certificate for the hostnames that have no other."""
        for hostname in ingress.hostnames:
            if hostname in self._certificates:
                continue
            if ingress.default_secret is None:
                self._report_missing_certificate(ingress, hostname)
                continue
            secret = self._objects.secrets.get(ingress.default_secret)
            if secret is None and self._offline:
                continue
            # The shared address also serves other classes and apps, so it has no catch-all.
            # Elsewhere, any namespace's wildcard certificate would take precedence over one.
            shadowing = self._certificates.keys() & covering_hostnames(hostname)
            if self._owner is None or shadowing - {ANY_HOSTNAME}:
                name = hostname
                source = ingress.manifest.source
            else:
                name = ANY_HOSTNAME
                source = self._owner
            try:
                self._certificates[name] = _certificate(source, secret, name, self._listener)
            except ValueError as error:
                message = f"the default certificate {'/'.join(ingress.default_secret)}: {error}"
                ingress.unresolved.append(("InvalidCertificateRef", message))

    def _report_missing_certificate(self, ingress: _Ingress, hostname: str) -> None:
        fix = "needs a secretName, or a defaultCertificate in controller.classes"
        if hostname in ingress.secrets:
            can_order = self._owner is None and "*" not in hostname
            if ingress.secrets[hostname] is None and not can_order:
                ingress.warnings.append(f"tls: the host {hostname} {fix}")
        elif ingress.options.force_ssl_redirect:
            ingress.warnings.append(
                f"{PREFIX}force-ssl-redirect: unless a load balancer in proxy.trusted_proxies "
                f"terminates TLS, {hostname} {fix}"
            )

    @cached_property
    def _secrets_by_fingerprint(self) -> dict[tuple[str, str], list[Manifest]]:
        found: dict[tuple[str, str], list[Manifest]] = {}
        for (namespace, _), secret in self._objects.secrets.items():
            fingerprint = sha256(secret.data.get("tls.crt", b"")).hexdigest()
            found.setdefault((namespace, fingerprint), []).append(secret)
        return found

    def _drop_duplicates(self) -> None:
        """Sort the entries of each hostname, and keep only the first of equal paths."""
        losers: dict[_Ingress, list[str]] = {}
        for hostname, entries in self._entries.items():
            kept = []
            for entry in sorted(entries, key=_Entry.rank):
                winner = entry
                if not entry.path.approximate:
                    winner = self._winners.setdefault(entry.place, entry)
                if winner is entry:
                    kept.append(entry)
                elif winner.ingress is not entry.ingress:
                    owner = winner.ingress.manifest.source
                    message = f"{hostname}{entry.match.path} belongs to the older {owner}"
                    losers.setdefault(entry.ingress, []).append(message)
            self._entries[hostname] = kept
        for ingress, messages in losers.items():
            if ingress.options.protected or len(messages) == len(ingress.entries):
                ingress.rejections += [("Conflicted", message) for message in messages]
            else:
                ingress.warnings += messages

    def _resolve_login(self, ingress: _Ingress) -> None:
        login = ingress.options.login
        if login is None or ingress.rejections:
            return
        for hostname in ingress.hostnames:
            if hostname in ingress.redirects:
                continue
            try:
                target = self._login_target(ingress, login["url"], hostname)
            except ValueError as error:
                ingress.rejections.append((INVALID, f"{PREFIX}auth-url: {error}"))
            else:
                ingress.logins[hostname] = plugin({"forward_auth": login | target})

    def _login_target(self, ingress: _Ingress, url: str, hostname: str) -> dict[str, str]:
        """Return the settings of `forward_auth` that say what to call. Raises ValueError.

        A gateway cannot call itself, so a URL that an Ingress serves becomes that of its Service.
        """
        if "$host" in url and "*" in hostname:
            raise ValueError("$host needs rules with exact hosts")
        url = url.replace("$host", hostname)
        parts = urlsplit(url)
        host = parts.hostname or ""
        if (service := kubernetes_service(host)) is not None:
            self._check_login_service(ingress, service)
            return {"url": url}
        namespace = ingress.manifest.source.namespace
        entries = self._login_entries.get(host, []) if parts.port in (None, 80, 443) else []
        # Any namespace can claim an unreserved hostname, so that must not attract the logins.
        is_reserved = self._policy.is_reserved(host)
        trusted = [
            entry
            for entry in entries
            if entry.ingress.manifest.source.namespace == namespace
            or (is_reserved and entry.ingress.tenant == ingress.tenant)
        ]
        if not trusted:
            if parts.scheme != "https":
                raise ValueError(f"only a Service can be called without https; {_USE_SERVICE}")
            if entries and self._offline:
                raise ValueError(f"{host} is served by another namespace; {_USE_SERVICE}")
            return {"url": url}
        path = parts.path or "/"
        entry = next((each for each in entries if _serves(each, path, ingress, self._budget)), None)
        if entry is None or entry not in trusted or not _is_transparent(entry):
            raise ValueError(
                f"no Ingress of this namespace passes {host}{path} to a Service without guards or "
                f"rewrites; {_USE_SERVICE}"
            )
        backend = entry.backend
        assert isinstance(backend, Backend)
        self._check_login_service(ingress, (backend.namespace, backend.service))
        if backend.tls:
            raise ValueError(f"{host}{path} needs TLS; {_USE_SERVICE}")
        address = f"{backend.service}.{backend.namespace}.svc:{backend.port}"
        return {
            "url": parts._replace(scheme="http", netloc=address).geturl(),
            "host_header": backend.host_header or host,
        }

    def _check_login_service(self, ingress: _Ingress, key: Key) -> None:
        """Raise ValueError if calling a Service could reach a server outside the tenant."""
        namespace, name = key
        if self._policy.tenant(namespace) != ingress.tenant:
            raise ValueError(f"the namespace {namespace} belongs to another tenant")
        spec = self._objects.services[key].spec if key in self._objects.services else {}
        if spec.get("type") == "ExternalName":
            raise ValueError(f"Service {name} has the type ExternalName; use its target's URL")
        if spec.get("clusterIP") == "None" and not spec.get("selector"):
            raise ValueError(
                f"Service {name} is headless and selects no pods; use its target's URL"
            )

    def _attach_canary(self, ingress: _Ingress) -> None:
        """Add a canary to the entries of its primaries. A rejected canary leaves them unchanged."""
        pairs = []
        for entry in ingress.entries:
            primary = self._winners.get(entry.place)
            where = f"{entry.hostname}{entry.match.path}"
            if primary is None:
                ingress.rejections.append(("NoPrimary", f"no other Ingress serves {where}"))
            elif primary.canary is not None:
                ingress.rejections.append(("Conflicted", f"{where} already has an older canary"))
            elif ingress.named_policy not in (None, primary.ingress.named_policy):
                owner = primary.ingress.manifest.source
                message = f"a canary uses the policy of {owner}; set it there"
                ingress.rejections.append((INVALID, message))
            else:
                ingress.add_notes(canary_notes(ingress.manifest, primary.ingress.manifest))
                pairs.append((primary, entry))
        if ingress.rejections:
            return
        for primary, entry in pairs:
            # A canary is reached in the same way as its primary.
            sticky = ingress.options.backend.sticky
            ingress.options.backend = replace(primary.ingress.options.backend, sticky=sticky)
            spec = ingress.manifest.spec
            reference = entry.item["backend"] if entry.item else spec["defaultBackend"]
            entry.backend = self._backend(ingress, reference)
            if isinstance(entry.backend, Backend):
                primary.canary = entry

    def _site(self, hostname: str) -> Site:
        entries = self._entries[hostname]
        tenant = self._tenants[hostname]
        ingresses = list(dict.fromkeys(entry.ingress for entry in entries))
        secrets = [each.secrets[hostname] for each in ingresses if hostname in each.secrets]
        redirecting = {each for each in ingresses if _redirects_to_https(each, tls=bool(secrets))}
        others = [each for each in ingresses if each not in redirecting and not _is_solver(each)]
        plain_http = not redirecting or any(not each.rejections for each in others)
        can_order = self._owner is None and not any(each.default_secret for each in ingresses)
        timeouts = [each.options.idle for each in ingresses if each.options.idle]
        rules: dict[Match, Rule] = {}
        for rule, ingress in self._rules(hostname, entries, ingresses):
            served = rule
            if plain_http and _redirects_to_https(ingress, tls=bool(secrets)):
                served = replace(rule, plugins=(_HTTPS_REDIRECT, *rule.plugins))
            rules.setdefault(rule.match, rule.closed() if ingress.rejections else served)
        return Site(
            listener=self._listener,
            hostname=hostname,
            tenant=tenant,
            rules=tuple(rules.values()),
            plain_http=plain_http,
            acme=can_order and bool(secrets) and not any(secrets),
            origins=_common_origins(hostname, ingresses),
            idle=max(timeouts, default=None),
            plugins=(_PROXY_HEADERS,),
        )

    def _rules(
        self, hostname: str, entries: list[_Entry], ingresses: list[_Ingress]
    ) -> Iterator[tuple[Rule, _Ingress]]:
        for ingress in sorted(ingresses, key=lambda each: each.manifest.source.seniority):
            if hostname in ingress.redirects:
                continue
            if ingress.options.app_root is not None and not ingress.rejections:
                plugins = (ingress.options.app_root,)
                yield Rule(ingress.manifest.source, (0, 0), _ROOT, plugins=plugins), ingress
            for rule in _server_snippet_rules(ingress, entries):
                yield rule, ingress
        for entry in entries + self._inherited(hostname):
            for rule in _entry_rules(entry):
                yield rule, entry.ingress

    def _inherited(self, hostname: str) -> list[_Entry]:
        """Return the default backend without a host, if it may serve a hostname."""

        def may_serve(entry: _Entry) -> bool:
            namespace = entry.ingress.manifest.source.namespace
            return self._policy.allows_hostname(namespace, hostname)

        entry = self._winners.get((ANY_HOSTNAME, _DEFAULT_PATH.match, True))
        if entry is None or self._tenants[hostname] != DEFAULT_TENANT or not may_serve(entry):
            return []
        if entry.canary is not None and not may_serve(entry.canary):
            return [replace(entry, canary=None)]
        return [entry]


def _translate_paths(ingresses: list[_Ingress], budget: TranslationBudget) -> None:
    """Read paths as regular expressions where ingress-nginx does, and reject unsupported paths.

    There, one Ingress with `use-regex` or a rewrite affects every path of its hostname.
    """
    entries = [
        entry for ingress in ingresses for entry in ingress.entries if entry.path is not _EVERY_PATH
    ]
    primaries = [entry for entry in entries if entry.item and not is_canary(entry.ingress.manifest)]
    hostnames = {each.hostname for each in primaries if each.ingress.options.regex or each.target}
    prefixes = {(each.hostname, each.text) for each in primaries if not each.match.exact}
    for entry in entries:
        ingress = entry.ingress
        if entry.item is None:
            if is_redirect(entry.target):
                entry.path = replace(regex_path("/", entry.target), length=0)
            elif entry.target:
                ingress.warnings.append(f"{PREFIX}rewrite-target: ignored for the defaultBackend")
        elif entry.hostname in hostnames:
            text = entry.text
            # Otherwise, the two paths would be equal, and one of them could lose its guards.
            if entry.match.exact and (entry.hostname, text) in prefixes:
                ingress.warnings.append(
                    f"{safe_repr(text)} stays exact, because it is also a prefix"
                )
                text += "$"
            if budget.take_regex(ingress.manifest.source.namespace, (text, entry.target)):
                entry.path = regex_path(text, entry.target)
            else:
                entry.path = refused_path(text, TOO_MANY_REGEXES)
        elif not entry.match.exact and any(character in entry.text for character in "*([|"):
            reason = f"looks like a regular expression, but is literal without {PREFIX}use-regex"
            if ingress.options.protected:
                entry.path = refused_path(entry.text, reason)
            else:
                ingress.warnings.append(f"the path {safe_repr(entry.text)} {reason}")
        if entry.path.error is not None:
            ingress.rejections.append(("UnsupportedPath", entry.path.error))


def _reject_unguarded(entries: list[_Entry]) -> None:
    """Reject all Ingresses of a hostname if one has an unsupported guard for the whole hostname."""
    ingresses = dict.fromkeys(entry.ingress for entry in entries)
    owner = next((each for each in ingresses if each.options.hostname_guard), None)
    if owner is None:
        return
    message = (
        f"{owner.options.hostname_guard} of {owner.manifest.source} is not supported, and may "
        f"guard all of {entries[0].hostname}; fix that Ingress"
    )
    for ingress in ingresses:
        if not ingress.options.hostname_guard and not _is_solver(ingress):
            ingress.rejections.append((UNSUPPORTED, message))


def _warn_about_hidden_guards(entries: list[_Entry], budget: TranslationBudget) -> None:
    """Report open expressions that take requests from a guard although they are less specific."""
    starts = {each: each.start for each in entries if each.ingress.options.protected}
    for entry in entries:
        if starts.pop(entry, None) or not starts or entry.match.regex is None:
            continue
        own_length = len(entry.start)
        for guard, start in starts.items():
            try:
                hides = len(start) >= own_length and _serves(entry, start, guard.ingress, budget)
            except ValueError as error:
                guard.ingress.warnings.append(f"other paths may hide its guards: {error}")
                return
            if hides:
                guard.ingress.warnings.append(
                    f"{entry.hostname}{start} is not guarded, because the path {entry.text} of "
                    f"{entry.ingress.manifest.source} comes first; make the guarded path longer"
                )


def _size_error(ingress: _Ingress, rules: list[Fields], budget: TranslationBudget) -> str:
    """Return why translating the paths of an Ingress would stall the controller, or ""."""
    manifest = ingress.manifest
    paths = sum(len((rule.get("http") or {}).get("paths") or ()) or 1 for rule in rules)
    paths += len(rules) * len(ingress.options.locations)
    size = sum(len(value) for key, value in manifest.annotations.items() if key.startswith(PREFIX))
    if paths * size > _MAX_EXPANDED_BYTES:
        return f"{paths} paths with {size} bytes of annotations are too much; split the Ingress"
    if not budget.take_paths(manifest.source.namespace, paths):
        return f"a namespace can have at most {MAX_RULES:,} paths; move some to another namespace"
    return ""


def _add_bare_host(ingress: _Ingress, hostname: str, rule_index: int) -> None:
    """Serve a rule without paths, if the annotations answer its requests."""
    options = ingress.options
    redirects = options.redirect or options.app_root or is_redirect(options.rewrite_target)
    answers = redirects or options.locations or options.hostname_guard
    if (answers or hostname in ingress.redirects) and not is_canary(ingress.manifest):
        ingress.entries.append(
            _Entry(ingress, hostname, (rule_index, 0), _DEFAULT_PATH, _NOT_FOUND)
        )
    else:
        ingress.warnings.append(f"the rule for {hostname} is ignored, because it has no paths")


def _redirects_to_https(ingress: _Ingress, *, tls: bool) -> bool:
    options = ingress.options
    is_requested = options.force_ssl_redirect or (tls and options.ssl_redirect)
    return is_requested and not _is_solver(ingress)


def _server_snippet_rules(ingress: _Ingress, entries: list[_Entry]) -> Iterator[Rule]:
    """Yield the rules that precede all `entries` of a hostname, and warn where nginx differs."""
    key = f"{PREFIX}server-snippet"
    if ingress.options.server_headers and any(entry.ingress is not ingress for entry in entries):
        ingress.warnings.append(f"{key}: its headers apply only to the paths of this Ingress")
    for location in ingress.options.locations:
        if location.modifier != "=" and any(
            each.text.startswith(location.path) for each in entries
        ):
            ingress.warnings.append(f"{key}: {location.path} also hides the longer paths below it")
        for match in location.matches:
            yield Rule(ingress.manifest.source, (0, 0), match, plugins=(plugin(location.answer),))


def _entry_rules(entry: _Entry) -> Iterator[Rule]:
    ingress = entry.ingress
    options = ingress.options
    cors = () if options.public_cors is None else (options.public_cors,)
    for match, rewrite in entry.path.matches:
        rule = Rule(ingress.manifest.source, entry.index, match)
        if ingress.rejections:
            yield rule
            continue
        if entry.hostname in ingress.redirects:
            yield replace(rule, plugins=(ingress.redirects[entry.hostname],))
            continue
        if cors:
            preflight = replace(match, method="OPTIONS")
            yield replace(rule, match=preflight, plugins=(*cors, _PREFLIGHT))
        login = None if options.login is None else ingress.logins[entry.hostname]
        plugins = (*cors, *options.guards, login, *options.plugins, options.redirect or rewrite)
        rule = replace(rule, plugins=tuple(each for each in plugins if each is not None))
        if options.redirect is not None:
            yield rule
        elif entry.canary is None or entry.canary.ingress.options.canary is None:
            yield replace(rule, targets=((entry.backend, 1),))
        else:
            canary = entry.canary.ingress.options.canary
            yield from _canary_rules(rule, entry.backend, entry.canary.backend, canary)


def _canary_rules(
    rule: Rule, primary: Backend | int, alternative: Backend | int, canary: CanaryAnnotations
) -> Iterator[Rule]:
    """Split a rule by header, then by cookie, then by weight. Every part keeps the plugins."""
    choices = {"always": alternative, "never": primary}
    if canary.header and canary.header_regex and canary.header_value is None:
        condition = "headers", canary.header, canary.header_regex
        match = replace(rule.match, value_regexes=(condition,))
        yield replace(rule, match=match, targets=((alternative, 1),))
    elif canary.header is not None:
        values = choices if canary.header_value is None else {canary.header_value: alternative}
        for value, backend in values.items():
            match = replace(rule.match, headers=((canary.header, value),))
            yield replace(rule, match=match, targets=((backend, 1),))
    if canary.cookie is not None:
        for value, backend in choices.items():
            match = replace(rule.match, cookies=((canary.cookie, value),))
            yield replace(rule, match=match, targets=((backend, 1),))
    weights = {primary: canary.total - canary.weight}
    weights[alternative] = weights.get(alternative, 0) + canary.weight
    targets: list[Target] = [(backend, weight) for backend, weight in weights.items() if weight]
    yield replace(rule, targets=tuple(targets))


@lru_cache(maxsize=4_096)
def _regex_matches(regex: str, path: str) -> bool:
    return Regex(regex).matches(path.encode())


def _serves(entry: _Entry, path: str, payer: _Ingress, budget: TranslationBudget) -> bool:
    """Return whether an entry matches a path. Raises ValueError if `payer` has no budget left."""
    match = entry.match
    if match.regex is not None:
        if not path.lower().startswith(entry.start.lower()):
            return False
        if not budget.take_regex(payer.manifest.source.namespace, (match.regex, path)):
            raise ValueError(f"checking {entry.hostname} {TOO_MANY_REGEXES}")
        return _regex_matches(match.regex, path)
    return path == match.path or (not match.exact and path.startswith(f"{match.path.rstrip('/')}/"))


def _is_transparent(entry: _Entry) -> bool:
    """Return whether every request for an entry reaches its Service unchanged."""
    options = entry.ingress.options
    rewrites = options.redirect or any(rewrite for _, rewrite in entry.path.matches)
    is_served = isinstance(entry.backend, Backend) and not entry.ingress.rejections
    return is_served and not options.protected and not rewrites


def _is_solver(ingress: _Ingress) -> bool:
    """Return whether an Ingress only answers ACME challenges, so it must not change its site."""
    return all(entry.match.path.startswith(CHALLENGE_PATH) for entry in ingress.entries)


def _common_origins(hostname: str, ingresses: list[_Ingress]) -> tuple[str, ...]:
    """Return the origins that every Ingress allows, because they apply to the whole hostname."""
    served = [each for each in ingresses if not each.rejections and not _is_solver(each)]
    lists = [set(each.options.origins) for each in served]
    common = set.intersection(*lists) if lists else set()
    for ingress in served:
        if dropped := sorted(set(ingress.options.origins) - common):
            ingress.warnings.append(
                f"{PREFIX}cors-allow-origin: {', '.join(dropped)} is ignored until every Ingress "
                f"for {hostname} allows it"
            )
    return tuple(sorted(common))


def _certificate(
    source: Source, secret: Manifest | None, hostname: str, listener: str | None = None
) -> Certificate:
    """Return the certificate in a Secret. Raises ValueError if it cannot serve the hostname."""
    if secret is None or not {"tls.crt", "tls.key"} <= secret.data.keys():
        raise ValueError("it does not exist, or lacks tls.crt or tls.key")
    chain = secret.data.get("tls.crt", b"").decode(errors="replace")
    key = secret.data.get("tls.key", b"").decode(errors="replace")
    check_size(chain, key)  # before the cache, which keeps its arguments
    if error := _certificate_error(chain, key, hostname, listener):
        raise ValueError(error)
    force = is_on(secret.annotations.get(FORCE_ANNOTATION, ""))
    return Certificate(source, listener, (hostname,), chain=chain, key=key, force=force)


@lru_cache(_CHECKED_CERTIFICATES)
def _certificate_error(chain: str, key: str, hostname: str, listener: str | None) -> str:
    try:
        check_certificate(chain, key, (hostname,), listener)
    except ValueError as error:
        return str(error)
    return ""


def _merged(
    certificates: Mapping[str, Certificate], listener: str | None
) -> tuple[Certificate, ...]:
    """Combine the hostnames for which one Ingress uses one certificate."""
    groups: dict[Certificate, list[str]] = {}
    for hostname, certificate in sorted(certificates.items()):
        groups.setdefault(replace(certificate, listener=listener, hostnames=()), []).append(
            hostname
        )
    return tuple(replace(each, hostnames=tuple(names)) for each, names in groups.items())
