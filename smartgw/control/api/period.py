"""The query parameters that select a period of time."""

import math

from pydantic import Field

from smartgw.control.api.models import Model, RequestTime, parse_unix_time
from smartgw.control.api.responses import bad_parameter


class Period(Model):
    """Selects a period, which is open at each end that is not given."""

    since: RequestTime | None = Field(
        default=None,
        examples=["2027-01-01T14:00:00Z"],
        description="The start of the period, with a UTC offset.",
    )
    until: RequestTime | None = Field(
        default=None, description="The end of the period, with a UTC offset."
    )

    def bounds(self) -> tuple[float, float]:
        """Return the start and the end in Unix seconds. Raises ApiError."""
        since = -math.inf if self.since is None else parse_unix_time(self.since)
        until = math.inf if self.until is None else parse_unix_time(self.until)
        if until < since:
            raise bad_parameter("until", "until: must not be before since")
        return since, until
