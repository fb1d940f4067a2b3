"""Request and response bodies of the app API."""

from typing import Annotated, Literal

from pydantic import AfterValidator, BeforeValidator, Field

from smartgw.base.hostnames import canonical_hostname, canonical_label, canonical_origin
from smartgw.control.api.fields import DEFAULT_PAGE as DEFAULT_PAGE
from smartgw.control.api.fields import Id as Id
from smartgw.control.api.fields import Model as Model
from smartgw.control.api.fields import Page as Page
from smartgw.control.api.fields import PageSize as PageSize
from smartgw.control.api.fields import StoredObject, StoredPage, judged
from smartgw.control.api.fields import Time as Time
from smartgw.control.api.fields import unix_of as unix_of
from smartgw.features.apps.records import check_label_key, check_label_value
from smartgw.features.apps.terms import TermsForm
from smartgw.routing.policy import read_sticky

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
