"""What the API needs from the rest of the gateway."""

from typing import TYPE_CHECKING, ClassVar, NamedTuple, Protocol

from smartgw.control.health.problems import CORE_PROBLEMS
from smartgw.control.services import HealthHooks, Services

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from aiohttp import web

    from smartgw.control.api.access import AccessGuard
    from smartgw.control.api.audit import Audit
    from smartgw.control.api.authentication import Credentials
    from smartgw.control.api.operations import BoundOperation
    from smartgw.control.monitor import HealthMonitor
    from smartgw.control.readiness import ReadinessTracker
    from smartgw.control.status import GatewayHealth
    from smartgw.control.sync.acks import AckTracker
    from smartgw.telemetry.problem import ProblemType


class Tag(NamedTuple):
    """A group of operations in the OpenAPI document."""

    name: str
    description: str


class PathParameter(NamedTuple):
    """Describes a `{name}` path parameter, validated by `max_length` if set, or else `pattern`."""

    name: str
    description: str
    example: str
    pattern: str = "^[A-Za-z0-9][A-Za-z0-9_-]{0,63}$"
    max_length: int | None = None


class ApiHooks(HealthHooks, Protocol):
    """How a `Feature` extends the API."""

    problems: ClassVar[Sequence[ProblemType]]
    api_tags: ClassVar[Sequence[Tag]]
    path_parameters: ClassVar[Sequence[PathParameter]]

    def routes(self) -> Iterable[BoundOperation]: ...
    def mount(self, application: web.Application, guard: AccessGuard) -> None: ...


class ApiServices(Services):
    """Adds authentication, the audit log, and the services that the API reports on."""

    features: Sequence[ApiHooks] = ()
    audit: Audit
    readiness: ReadinessTracker
    health: GatewayHealth
    monitor: HealthMonitor
    acks: AckTracker

    # Available once all features have been created.
    credentials: Credentials


def problem_types(features: Iterable[ApiHooks | type[ApiHooks]]) -> list[ProblemType]:
    """Return the problem types of the core and of these features, sorted by id."""
    declared = (problem for feature in features for problem in feature.problems)
    return sorted((*CORE_PROBLEMS, *declared), key=lambda problem: problem.id)
