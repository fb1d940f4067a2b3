"""Request and response bodies of the app API."""

from typing import Literal

from pydantic import Field

from smartgw.control.api.models import Model, Page, StoredObject, StoredPage, request_model
from smartgw.features.apps.records import (
    LABEL_DESCRIPTION,
    STICKY_DESCRIPTION,
    App,
    AppDeadlines,
    AppStateName,
    StickyName,
)
from smartgw.features.apps.terms import TermsForm


class AppWrite(request_model(App), TermsForm):  # type: ignore[misc]
    """The settings of an app. Missing members get their default."""


class PolicyResource(Model):
    """The routing policy of an app."""

    state: AppStateName | Literal["unreadable"] = Field(examples=["active"])
    origins: list[str] = Field(examples=[["https://app.example"]])
    own_cors: bool = Field(examples=[False])
    limit: int | None = Field(examples=[600])
    deadlines: AppDeadlines = Field(examples=[{"head": 300, "gap": None}])
    sticky: StickyName = Field(examples=["cookie"], description=STICKY_DESCRIPTION)
    plain_http: bool = Field(examples=[False])


# A response has every field of `AppWrite`. Those that are redeclared are documented as required.
class AppResource(StoredObject, PolicyResource, AppWrite):
    """A registered app, as in force at this gateway."""

    app_id: str = Field(examples=["shop"])
    label: str | None = Field(examples=["shop"], description=LABEL_DESCRIPTION)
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
