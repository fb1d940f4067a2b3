"""The API's models: requests and responses (contract 10.3).

The OpenAPI description is created from them.
"""

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, ConfigDict, Field

from smartgw.base.hostnames import canonical_hostname, canonical_label, canonical_origin
from smartgw.control.api.fields import DEFAULT_PAGE as DEFAULT_PAGE
from smartgw.control.api.fields import MAX_PAGE, NextCursor, StoredObject, StoredPage, judged
from smartgw.control.api.fields import Id as Id
from smartgw.control.api.fields import Model as Model
from smartgw.control.api.fields import Page as Page
from smartgw.control.api.fields import PageSize as PageSize
from smartgw.control.api.fields import Time as Time
from smartgw.control.api.fields import unix_of as unix_of
from smartgw.features.apps.terms import TermsForm
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.proofs import DomainProof, ProofFault, ProofVerdict
from smartgw.features.hosts.token_records import MAX_USES
from smartgw.features.hosts.tokens import check_digest
from smartgw.routing.policy import read_sticky
from smartgw.state.kinds import check_label_key, check_label_value
from smartgw_hosts.protocol.enrolment import check_patterns
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_app_id

MAX_FAULTS = 20
"""Maximum number of reported faults of a body."""


class ErrorDetail(Model):
    """One fault of a request body."""

    pointer: str = Field(examples=["/origins/0"])
    message: str = Field(examples=["must be scheme://host or scheme://host:port"])


class ErrorBody(Model):
    """An error. `reason` comes from a fixed set, `message` is for people."""

    model_config = ConfigDict(frozen=True, extra="allow")

    status: int = Field(ge=400, le=599, examples=[404])
    reason: str = Field(examples=["unknown_app"])
    message: str = Field(examples=["no app shop is registered"])
    request_id: str | None = Field(
        default=None,
        examples=["5f0c1e2d3b4a59687786950a1b2c3d4e"],
        description="As in X-Request-Id; not in a 401.",
    )
    pointer: str | None = Field(
        default=None, description="JSON pointer to the member of the body that is wrong."
    )
    parameter: str | None = Field(
        default=None, description="The parameter or header field that is wrong."
    )
    faults: list[ErrorDetail] | None = Field(
        default=None,
        description="All that is wrong with the body, where it is more than one thing: the first "
        f"{MAX_FAULTS}.",
    )
    name: str | None = Field(default=None, description="The name that is taken.")
    holder: str | None = Field(default=None, description="The app that has it.")
    line: int | None = Field(
        default=None, description="The line of the master file, 0 for the file as a whole."
    )
    rule: str | None = Field(default=None, description="The rule of zones that would be broken.")


class Error(Model):
    """The form of all error responses."""

    error: ErrorBody


# ---- health ----


class Alive(Model):
    """The process is running."""

    status: Literal["alive"]


class StateDigest(Model):
    """A digest of the shared state, to compare gateways."""

    digest: str = Field(
        examples=["5f1d7a84db735b3a1b1d9c2a4e8a7c11"],
        description="The same wherever the same records are in force at the same revisions.",
    )
    revision: int = Field(examples=[42], description="Of the last write in force.")
    age: float | None = Field(
        examples=[0.0],
        description="Seconds for which it may be out of date: 0 while changes are heard of, null "
        "when it was never read.",
    )


class Ready(Model):
    """Whether the gateway is ready for traffic."""

    ready: bool
    missing: list[str] = Field(examples=[["bus: not connected"]])
    degraded: list[str] = Field(examples=[[]])
    state: StateDigest | None = Field(
        default=None, description="What the platform has decided; null where nothing is shared."
    )


# ---- problems and events ----


class ProblemSubject(Model):
    """What a problem is about."""

    kind: str = Field(examples=["cluster"])
    name: str = Field(examples=["us-1"])


class ListedProblem(Model):
    """A problem of one gateway or of several."""

    id: str = Field(examples=["cluster_unreachable"], description="From a fixed set.")
    subject: ProblemSubject
    severity: Literal["critical", "warning", "info"]
    since: Time
    seconds: float = Field(examples=[120.0], description="For how long it has lasted, or did.")
    times: int = Field(examples=[1], description="How often it has begun.")
    resolved_at: Time | None = Field(description="It stays listed for 10 minutes.")
    message: str = Field(examples=["us-1 does not answer: 2 of 2 gateways fail (unreachable)."])
    effect: str = Field(description="What clients notice.")
    next: str = Field(description="A command, or what to do on which machine.")
    runbook: str = Field(examples=["docs/runbooks.md#cluster_unreachable"])
    requests: int = Field(examples=[312], description="How many it has affected.")
    gateways: list[str] = Field(
        examples=[["eu-1/gw-1"]], description="The gateways that report it: cluster and id."
    )


class ProblemList(Model):
    """The problems of all gateways that share the state, the most urgent first."""

    problems: list[ListedProblem]


class EventsAfter(Model):
    """Which events to list. Without a parameter, all kept ones."""

    after: int = Field(default=0, ge=0, description="Only events with a higher number.")
    match: str = Field(default="", max_length=300, description="Only events with this text.")
    last: int = Field(default=MAX_PAGE, ge=1, le=MAX_PAGE, description="At most so many, the last.")


class ListedEvent(Model):
    """Something that changed."""

    number: int = Field(examples=[1766534400000], description="It rises with each event.")
    time: Time
    kind: Literal["change", "clusters", "elsewhere", "gateway", "host", "problem"]
    text: str = Field(examples=["shop-1, shop-2: healthy (verified)"])


class EventList(Model):
    """The last 1,000 events of this gateway, the oldest first."""

    events: list[ListedEvent]
    found: int = Field(examples=[1], description="How many match.")


class HostTraffic(Model):
    """The answers of one host to the requests for an app."""

    host_id: str | None = Field(
        examples=["shop-1"], description="null: other clusters or the gateway itself answered."
    )
    requests: int = Field(examples=[120])
    failed: int = Field(examples=[2], description="The app's own 5xx.")
    median_ms: float | None = Field(examples=[12.0])


class TrafficSteps(Model):
    """The steps before the present one, the oldest first."""

    ended: Time = Field(description="The end of the last step.")
    step_seconds: float = Field(examples=[10.0])
    requests: list[float] = Field(examples=[[118.0, 120.0]])
    failed: list[float] = Field(
        examples=[[0.0, 2.0]], description="5xx, and errors of the gateway without refusals."
    )
    median_ms: list[float] = Field(examples=[[11.3, 11.3]])
    p95_ms: list[float] = Field(examples=[[90.5, 90.5]])
    errors: dict[str, list[float]] = Field(
        examples=[{"no_upstream": [0.0, 2.0]}], description="Of the gateway, by reason."
    )


class GatewayTraffic(Model):
    """The requests of the last hour."""

    gateway: str = Field(examples=["gw-1"])
    history: TrafficSteps


class TrafficAt(Model):
    """Whose history is shown."""

    host: str | None = Field(default=None, max_length=64, description="Only that at this host.")


class AppTraffic(Model):
    """The requests for an app in the last minute, as this gateway has counted them."""

    gateway: str = Field(examples=["gw-1"])
    app_id: str = Field(examples=["shop"])
    requests: int = Field(examples=[120])
    errors: dict[str, int] = Field(
        examples=[{"no_upstream": 3}], description="Of the gateway, by reason."
    )
    hosts: list[HostTraffic]
    history: TrafficSteps = Field(description="The last 15 minutes.")


class WrongRequests(Model):
    """Which requests to list. Without a parameter, all kept ones."""

    id: str = Field(default="", max_length=64, description="The X-Request-Id of an error page.")
    app: str = Field(default="", max_length=256, description="Only of this app.")
    host: str = Field(default="", max_length=64, description="Only of this host.")
    limit: int = Field(default=20, ge=1, le=MAX_PAGE)


class WrongRequestSeen(Model):
    """A request that failed, was refused or took over a second."""

    request_id: str = Field(examples=["5f0c1e2d3b4a5968"])
    time: Time
    seconds: float = Field(examples=[0.012], description="To the last byte of the answer.")
    client: str = Field(examples=["203.0.113.7"])
    method: str = Field(examples=["GET"])
    hostname: str = Field(examples=["shop.smart-app.example"])
    path: str = Field(examples=["/cart"], description="Without the query, up to 200 characters.")
    status: int = Field(examples=[503], description="0: the client left before an answer.")
    reason: str = Field(
        examples=["no_upstream"],
        description="Of an error of the gateway; else `app_error` or `slow`.",
    )
    message: str = Field(examples=["No healthy host serves this app now."])
    app_id: str | None = Field(examples=["shop"])
    host_id: str | None = Field(examples=["shop-1"])
    cluster: str | None = Field(examples=["eu-1"], description="The cluster that answered.")
    sender: str | None = Field(examples=[None], description="The cluster that forwarded it here.")
    attempts: int = Field(examples=[1], description="Hosts and clusters that were tried.")


class WrongRequestList(Model):
    """The requests of this gateway, the newest first."""

    requests: list[WrongRequestSeen]


# ---- hosts ----


class HostBrief(Model):
    """A verified host, in brief."""

    host_id: str = Field(examples=["shop-1"])
    state: str = Field(examples=["healthy"])
    region: str = Field(examples=["fra"])


class HostBriefs(Model):
    """A page of hosts in brief."""

    hosts: list[HostBrief]
    next_cursor: NextCursor


class RefusedApp(Model):
    """An app that a host announced and may not serve."""

    app_id: str = Field(examples=["bank"])
    reason: str = Field(examples=["app_not_enrolled"])


class HostTunnel(Model):
    """A connection that a host has opened to a process of this gateway."""

    place: str = Field(examples=["6823ecc60d4b29a6"], description="The id of the process.")
    since: Time
    seconds: float = Field(examples=[12.5], description="How long it has stood.")
    round_trip: float | None = Field(examples=[0.012], description="Seconds of the last PING.")


class HostFull(HostBrief):
    """A host in full."""

    reason: str = Field(examples=["verified"])
    detail: str = Field(examples=[""])
    since: Time
    since_seconds: float = Field(examples=[12.5])
    verified_at: Time | None
    address: str = Field(examples=["http://10.0.0.5:9000"])
    pending_address: str | None = Field(examples=[None])
    pending_reason: str = Field(examples=[""])
    apps: list[str] = Field(examples=[["shop"]])
    refused_apps: list[RefusedApp]
    open_port: list[str] = Field(
        examples=[[]],
        description="Its apps that are not for everybody, but for whoever reaches its port.",
    )
    key: str = Field(examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"])
    weight: int = Field(examples=[100])
    version: str = Field(examples=["1.4.2"])
    http2: bool
    boot: int = Field(examples=[1])
    tunnels: list[HostTunnel]
    last_tunnel_end: Literal["drained", "replaced", "lost", "revoked"] | None


class HostFulls(Model):
    """A page of hosts in full."""

    hosts: list[HostFull]
    next_cursor: NextCursor


# ---- clusters ----


class ListedCluster(Model):
    """One cluster of the list."""

    id: Id = Field(examples=["eu-1"])
    gateways: list[str] = Field(
        examples=[["https://gw-1.eu.example:8443"]],
        description="Where its gateways are reached by those of other clusters.",
    )
    keys: list[str] = Field(
        examples=[["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"]],
        description="Its public keys: one, or two during a rotation.",
    )
    state: Literal["active", "draining", "gone"] = Field(examples=["active"])


class ClusterListing(Model):
    """The clusters, sorted by id, and their common settings."""

    epoch: str = Field(
        pattern="^[0-9a-f]{16}$",
        examples=["ac4a0bb3c8d2bca3"],
        description="Of the ids that are active or draining; two lists of one epoch have the "
        "same owners.",
    )
    affinity: bool = Field(examples=[True], description="Requests go to the owner.")
    failover: bool = Field(examples=[True], description="Other clusters stand in.")
    clusters: list[ListedCluster]


class OwnerOf(Model):
    """The app whose owner is requested."""

    app: str = Field(min_length=1, max_length=256, description="The app's id.", examples=["shop"])


class Owner(Model):
    """The owner of an app. It is null if it is unknown: then each cluster serves the app itself."""

    app_id: str = Field(examples=["shop"])
    owner: str | None = Field(examples=["eu-1"])
    epoch: str | None = Field(examples=["ac4a0bb3c8d2bca3"])
    mode: Literal["none", "fresh", "grace", "unknown"] = Field(examples=["fresh"])


# ---- the gateway ----


class Status(Model):
    """The status of the gateway, by section."""

    model_config = ConfigDict(frozen=True, extra="allow")

    time: Time
    readiness: Ready
    hosts: dict[str, Any]
    apps: dict[str, Any]


# ---- apps ----

_LABEL_TEXT = "The label below every base domain. null: the app's id, where that is a DNS label."
AppStateName = Literal["active", "suspended", "retired"]


class AppDeadlines(Model):
    """The time limits of an app in seconds. null: the gateway's default."""

    head: Annotated[int, Field(ge=1, le=3600)] | None = Field(
        default=None, examples=[300], description="Until an answer begins, all attempts together."
    )
    gap: Annotated[int, Field(ge=1, le=3600)] | None = Field(
        default=None, examples=[60], description="Between two parts of an answer."
    )


class StickyCookie(Model):
    """Callers keep the host that set this cookie of the app."""

    cookie: str = Field(examples=["sid"])


class StickyHeader(Model):
    """Requests with the same value of this header go to the same host."""

    header: str = Field(examples=["X-Tenant"])


StickyName = Annotated[
    Literal["cookie", "address"] | StickyCookie | StickyHeader | None,
    judged(read_sticky, BeforeValidator),
]
_STICKY_TEXT = (
    "By what callers keep their host while it is healthy: a cookie of the gateway's, one of the "
    "app's own, a header or the caller's address. null: any host gets any request."
)


class AppWrite(TermsForm):
    """The settings of an app. Missing members get their default."""

    label: Annotated[str, Field(max_length=256), AfterValidator(canonical_label)] | None = Field(
        default=None, examples=["shop"], description=_LABEL_TEXT
    )
    hostnames: list[Annotated[str, Field(max_length=300), AfterValidator(canonical_hostname)]] = (
        Field(
            default=[],
            max_length=1000,
            examples=[["www.shop.example"]],
            description="Exact hostnames besides, in Unicode or as A-labels.",
        )
    )
    state: AppStateName = Field(
        default="active",
        description="A suspended or retired app is answered 503 `app_suspended` or `app_retired`.",
    )
    origins: list[Annotated[str, Field(max_length=400), AfterValidator(canonical_origin)]] = Field(
        default=[],
        max_length=100,
        examples=[["https://app.example"]],
        description="Origins whose pages may read the app's answers (CORS).",
    )
    own_cors: bool = Field(
        default=False, description="The app answers preflights and sets its CORS fields itself."
    )
    limit: Annotated[int, Field(ge=1, le=1_000_000)] | None = Field(
        default=None,
        examples=[600],
        description="Requests of one caller in 60 s. null: the gateway's own limit.",
    )
    labels: dict[
        Annotated[str, judged(check_label_key)],
        Annotated[str, Field(max_length=256), judged(check_label_value)],
    ] = Field(
        default={},
        max_length=64,
        examples=[{"tier": "gold"}],
        description="Keys and values of your own; they decide nothing.",
    )
    deadlines: AppDeadlines = Field(default=AppDeadlines(), examples=[{"head": 300}])
    sticky: StickyName = Field(
        default=None, examples=["cookie", {"cookie": "sid"}], description=_STICKY_TEXT
    )
    plain_http: bool = Field(
        default=False,
        description="The app is served over plain HTTP, too: nobody is redirected to HTTPS.",
    )
    tenant: Id | None = Field(
        default=None,
        examples=["acme"],
        description="Whose app it is. Domains can be moved between apps of one tenant.",
    )


class PolicyResource(Model):
    """The routing policy of an app."""

    state: AppStateName | Literal["unreadable"] = Field(examples=["active"])
    origins: list[str] = Field(examples=[["https://app.example"]])
    own_cors: bool = Field(examples=[False])
    limit: int | None = Field(examples=[600])
    deadlines: AppDeadlines = Field(examples=[{"head": 300, "gap": None}])
    sticky: StickyName = Field(examples=["cookie"], description=_STICKY_TEXT)
    plain_http: bool = Field(examples=[False])


class AppResource(StoredObject, PolicyResource, TermsForm):
    """A registered app, as in force at this gateway."""

    app_id: str = Field(examples=["shop"])
    label: str | None = Field(examples=["shop"], description=_LABEL_TEXT)
    hostnames: list[str] = Field(examples=[["www.shop.example"]])
    labels: dict[str, str] = Field(examples=[{"tier": "gold"}])
    tenant: str | None = Field(examples=["acme"])
    internal: bool = Field(
        examples=[False],
        description="Whether the app is internal now, by its `exposure` or as a deployment.",
    )
    served: list[str] = Field(
        examples=[["shop.smart-app.example", "www.shop.example"]],
        description="The hostnames that are the app's now.",
    )


class Apps(StoredPage):
    """A page of apps."""

    apps: list[AppResource]


class AppsPage(Page):
    """Selects a page of apps."""

    state: AppStateName | None = Field(
        default=None, description="Only apps in this state.", examples=["active"]
    )


# ---- enrolments ----


AppPattern = Annotated[str, Field(min_length=1, max_length=256), judged(check_app_id)]


class EnrolmentWrite(Model):
    """The key and the permissions of a host."""

    key: Annotated[str, judged(PublicKey.parse)] = Field(
        max_length=100,
        json_schema_extra={"pattern": "^(ed25519:[A-Za-z0-9_-]{43}|[0-9A-Fa-f]{64})$"},
        examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"],
        description="Its public key, as `smartgw keygen` prints it.",
    )
    apps: Annotated[list[AppPattern], judged(lambda apps: check_patterns(tuple(apps)))] = Field(
        max_length=1000,
        examples=[["shop", "shop-*"]],
        description="Apps that it may serve; `*` stands for any characters.",
    )
    expires: Annotated[str, Field(max_length=40), judged(unix_of)] | None = Field(
        default=None,
        examples=["2027-01-31T12:00:00Z"],
        json_schema_extra={"format": "date-time"},
        description="When it ends, with an offset; null for never.",
    )


class EnrolmentResource(StoredObject):
    """An enrolment, as in force at this gateway."""

    host_id: str = Field(examples=["shop-1"])
    cluster: str = Field(examples=["eu-1"])
    key: str = Field(examples=["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"])
    key_id: str = Field(examples=["b1c2d3e4f5a60718"])
    apps: list[str] = Field(examples=[["shop", "shop-*"]])
    expires: Time | None


class Enrolments(StoredPage):
    """A page of enrolments."""

    enrolments: list[EnrolmentResource]


class EnrolmentsPage(Page):
    """Selects a page of enrolments."""

    cluster: Id | None = Field(
        default=None, description="Only hosts of this cluster.", examples=["eu-1"]
    )


class TokenWrite(Model):
    """An enrolment token. Its secret stays with the caller."""

    digest: Annotated[str, judged(check_digest)] = Field(
        json_schema_extra={"pattern": "^[0-9a-f]{64}$"},
        description="SHA-256 of the secret, as hex digits.",
    )
    apps: Annotated[list[AppPattern], judged(lambda apps: check_patterns(tuple(apps)))] = Field(
        min_length=1,
        max_length=100,
        examples=[["shop"]],
        description="Apps that its hosts may serve; `*` stands for any characters.",
    )
    uses: int = Field(
        default=1,
        ge=1,
        le=MAX_USES,
        description="Number of hosts that it may have enrolled at once.",
    )
    expires: Annotated[str, Field(max_length=40), judged(unix_of)] = Field(
        examples=["2027-01-31T12:00:00Z"],
        json_schema_extra={"format": "date-time"},
        description="When it ends, with an offset. Its hosts stay enrolled.",
    )
    prefix: Id | Literal[""] = Field(default="", description="The beginning of its hosts' ids.")
    ephemeral: bool = Field(
        default=False, description="A host's enrolment ends five minutes after its last tunnel."
    )


class TokenResource(StoredObject):
    """An enrolment token, as in force at this gateway."""

    token_id: str = Field(examples=["join-4f1c9a"])
    cluster: str = Field(examples=["eu-1"])
    apps: list[str] = Field(examples=[["shop"]])
    uses: int
    expires: Time
    prefix: str
    ephemeral: bool
    hosts: list[str] = Field(description="The hosts that it has enrolled.")
    url: str | None = Field(
        examples=["https://gw.example:8443"],
        description="Where hosts reach the token's cluster; null if this gateway does not know.",
    )
    pin: str | None = Field(description="The key that it proves; null: its certificate counts.")
    other_pins: list[str] = Field(description="The cluster's other keys during a key rotation.")


class Tokens(StoredPage):
    """A page of enrolment tokens."""

    tokens: list[TokenResource]


_DOMAIN_CURSOR = 2_000


class DomainsPage(Page):
    """Selects a page of domains."""

    cursor: Annotated[
        str,
        Field(
            pattern=f"^[a-z0-9.]{{0,{_DOMAIN_CURSOR}}}$",
            description="The `next_cursor` of the page before.",
            examples=[""],
        ),
    ] = ""
    app_id: str | None = Field(default=None, description="Only those of this app.")
    state: ClaimState | None = Field(default=None, description="Only those in this state.")


class DomainWrite(Model):
    """The settings of an app's custom domain."""

    mapped: bool = Field(
        default=True,
        description="Serve it once it is proven. false only reserves its records.",
    )
    source: str | None = Field(
        default=None,
        alias="from",
        examples=["old-shop"],
        description="An app of the same tenant that has the domain: it moves at once, and its "
        "records stay as they are.",
    )


class ExpectedRecord(Model):
    """A DNS record, in the form that DNS providers ask for. Any one of them proves the domain."""

    proof: DomainProof
    type: str = Field(description="`file` for one on the domain's web server.", examples=["CNAME"])
    host: str = Field(description="The name within its zone; `@` is the zone.", examples=["shop"])
    name: str = Field(description="The whole name.", examples=["shop.example.com"])
    value: str = Field(examples=["k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4.verify.smart-app.example"])
    text: str = Field(description="What it does.")


class SeenProof(Model):
    """The last new result of one cluster's checks."""

    at: Time
    proof: DomainProof
    verdict: ProofVerdict
    reason: ProofFault | None
    seen: str = Field(description="The wrong value, name, server or address.")


class Domain(Model):
    """An app's claim to a domain, and what it still lacks."""

    domain: str = Field(examples=["shop.example.com"])
    app_id: str = Field(examples=["shop"])
    state: ClaimState
    served: bool
    mapped: bool
    taken: bool = Field(description="Another app has proven the domain since, and has it now.")
    since: Time
    zone: str = Field(description="Where the records are to be set.", examples=["example.com"])
    expected: list[ExpectedRecord]
    target: str = Field(
        description="The name that has the gateways' addresses for this domain.",
        examples=["k5h2m7q4x6w3t2r7n5p4b6c3d2f7g5j4.verify.smart-app.example"],
    )
    seen: dict[str, SeenProof] = Field(description="By cluster.")
    reason: ProofFault | None = Field(description="Why it is not proven.")
    hint: str = Field(description="What to do about it; empty where nothing is missing.")
    next_check_at: Time | None
    etag: str
    updated_at: Time


class DomainList(Model):
    """A page of domains."""

    domains: list[Domain]
    next_cursor: NextCursor
    age_seconds: float
