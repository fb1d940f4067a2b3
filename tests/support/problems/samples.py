"""Sample problems for tests of reports and their rendering."""

from smartgw.base.telemetry.problem import PartFault, ProblemId, Subject, SubjectKind

BUS = PartFault(ProblemId.BUS_DOWN, {"why": "refused", "addresses": "a:1", "hosts": 43})
STATE = PartFault(ProblemId.STATE_DOWN, {"why": "no leader", "effect": "", "next": ""})
SLOW = PartFault(ProblemId.GATEWAY_OVERLOADED, {"late": 90})
SHOP = Subject(SubjectKind.APP, "shop")
LIMITED = PartFault(
    ProblemId.CLIENTS_LIMITED,
    {"app": "shop", "refused": 1, "requests": 2, "client": "c", "share": 100, "limit": ""},
    SHOP,
    requests=1,
)
DOWN = PartFault(
    ProblemId.APP_DOWN,
    dict.fromkeys(("app", "cluster", "why", "effect", "next"), "x"),
    SHOP,
)
