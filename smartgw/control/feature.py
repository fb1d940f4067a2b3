"""The interface between the gateway and its features."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from smartgw.control.api.services import PathParameter, Tag
from smartgw.control.context import Context
from smartgw.telemetry.metrics import Family
from smartgw.telemetry.problem import Finding, ProblemType
from smartgw_hosts.tasks import Tasks

if TYPE_CHECKING:
    from aiohttp import web

    from smartgw.control.api.access import AccessGuard
    from smartgw.control.api.operations import BoundOperation
    from smartgw.control.extensions import Extensions
    from smartgw.control.handover import IncomingHandover
    from smartgw.settings.gateway import Settings
    from smartgw.state.config_state import ConfigState, StateDiff

__all__ = ["Feature", "PathParameter", "Tag"]


class Feature:
    """A part of the gateway that lives in one folder of `smartgw/features`.

    Every member has a default, so a feature defines only what it needs. The gateway calls each
    hook on all features in the order of `app.FEATURES`, and `stop` in reverse order.

    `app.create_features` passes the constructor the context, followed by whatever else the feature
    needs. The constructor creates objects and registers callbacks. It must not start anything,
    because some services of the context are built from the features, and the data plane does not
    exist until `load`.
    """

    data: ClassVar[str | None] = None
    """The dotted name of the module that every data plane loads. See `LocalDataPlane`.

    The module runs in workers, so it must not import the control plane.
    """

    problems: ClassVar[Sequence[ProblemType]] = ()
    """The problem types that the feature can report."""

    api_tags: ClassVar[Sequence[Tag]] = ()
    path_parameters: ClassVar[Sequence[PathParameter]] = ()
    """The tags and path parameters that the feature's routes introduce, for OpenAPI."""

    stops_first: ClassVar[bool] = False
    """Whether to stop before the health monitor and the workers, for features that use them."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self.tasks = Tasks()
        """The feature's background jobs, which the gateway cancels just before it calls `stop`."""

    @classmethod
    def addresses(cls, settings: Settings) -> Sequence[str]:
        """Return the addresses at which the feature listens on both UDP and TCP."""
        return ()

    def extend(self, extensions: Extensions) -> None:
        """Fill in the extension points that an optional feature provides. Runs before `routes`."""

    # ---- API ----

    def routes(self) -> Iterable[BoundOperation]:
        """Return the API operations. Called once, before `load`."""
        return ()

    def mount(self, application: web.Application, guard: AccessGuard) -> None:
        """Add routes that are not API operations, such as web pages.

        Called for both listeners. Check `guard.internal` before adding a private route.
        """

    # ---- lifecycle ----

    async def load(self) -> None:
        """Read files and prepare for `apply`, which may be called once all features have loaded."""

    async def start(self) -> None:
        """Start background work in `tasks`. The state cached on disk, if any, has been applied."""

    def started(self) -> None:
        """Run once all workers have started."""

    def apply(self, state: ConfigState, changed: StateDiff) -> None:
        """Apply a change of the shared state."""

    async def wait_applied(self) -> None:
        """Wait until the last `apply` has taken effect. The gateway then acknowledges it."""

    def configure(self) -> None:
        """Apply the new `context.settings`. Runs before `apply`, and possibly before `start`."""

    async def reload(self) -> None:
        """Start or stop services to match `context.settings`. Follows `configure`, once started."""

    async def stop(self) -> None:
        """Release everything. Also called after a failed start, possibly without `load`."""

    # ---- health ----

    def findings(self) -> Iterable[Finding]:
        """Return the current findings. This must be cheap, because `/readyz` calls it too."""
        return ()

    async def check(self, now: float) -> Sequence[Finding]:
        """Run once a second, and return findings that are slow to compute or need history.

        Args:
            now: The monotonic time of this round of checks.
        """
        return ()

    async def status(self) -> Mapping[str, Any]:
        """Return the feature's sections of `GET /api/v3/status` by name, as JSON values.

        The fields of a section that already exists are added to that section.
        """
        return {}

    def metrics(self) -> Iterable[Family]:
        """Return the feature's metrics for `/metrics`."""
        return ()

    # ---- readiness and handover ----

    def missing(self) -> Sequence[str]:
        """Return the reasons why the gateway is not ready for traffic yet."""
        return ()

    def is_ready_for_handover(self) -> bool:
        """Return whether the feature can serve everything that the previous process serves."""
        return True

    async def unreadable_records(self, keys: Iterable[str]) -> Mapping[str, str]:
        """Return the records whose content this version cannot read, with the reason by key.

        A process does not take over from one that can read any of them. Only `keys` need to be
        checked in the shared state, and `ConfigState.unreadable` is already covered.
        """
        return {}

    def handover_state(self) -> Mapping[str, Any]:
        """Return JSON fields for the next process, which finds them in `IncomingHandover.state`."""
        return {}

    def handover_request(self) -> Mapping[str, Any]:
        """In the new process: return JSON fields for the previous process's `handover_sync`."""
        return {}

    def handover_sync(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return fields that update `handover_state`, just before the next process takes over."""
        return {}

    def expect_handover(self) -> None:
        """In the new process: run before it waits until it is ready to take over."""

    async def accept_handover(self, incoming: IncomingHandover) -> None:
        """Prepare to replace the previous process. Raise HandoverFailed to leave it running."""

    async def release_sockets(self) -> None:
        """Stop serving clients, because the next process has taken over."""

    async def release_files(self) -> None:
        """Flush pending changes and unlock files, so that the next process can take them over."""
