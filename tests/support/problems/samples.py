"""Sample problems for tests of reports and their rendering."""

from smartgw.control.health.problems import CLIENTS_RATE_LIMITED, GATEWAY_OVERLOADED
from smartgw.features.status.apps.findings import APP_DOWN
from smartgw.state.problems import CHANGES_BLOCKED, NATS_DOWN
from smartgw.telemetry.problem import Finding, Subject, SubjectKind

NATS_FINDING = Finding(NATS_DOWN, {"why": "refused", "addresses": "a:1", "hosts": 43})
STATE = Finding(CHANGES_BLOCKED, {"why": "no leader", "effect": "", "next": ""})
SLOW = Finding(GATEWAY_OVERLOADED, {"late": 90})
SHOP = Subject(SubjectKind.APP, "shop")
LIMITED = Finding(
    CLIENTS_RATE_LIMITED,
    {
        "app": "shop",
        "refused": 1,
        "requests": 2,
        "client": "c",
        "share": 100,
        "limit": "",
        "fix": "the limit.",
    },
    SHOP,
    requests=1,
)
DOWN = Finding(
    APP_DOWN,
    dict.fromkeys(("app", "cluster", "why", "effect", "next"), "x"),
    SHOP,
)
