"""Applies the DNS zones of a change, one at a time, through the zone API."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from smartgw.control.api.operations import (
    ApiRequest,
)
from smartgw.control.api.responses import (
    ApiError,
)
from smartgw.features.changes.api.document import (
    ZoneFile,
)
from smartgw.features.dns.api.zones import ZonesApi
from smartgw.features.dns.records import head_key
from smartgw.state.kinds import path_of


@dataclass(slots=True)
class ZoneResults:
    """The actual or planned effect of a change on DNS zones.

    Attributes:
        changed: Each changed zone as a `ChangedRecord`.
        advice: Warnings about the changed zones.
    """

    changed: list[dict[str, Any]] = field(default_factory=list)
    advice: list[str] = field(default_factory=list)

    def explain(self, error: ApiError) -> ApiError:
        """Return a copy of the error that also lists the zones already stored."""
        if not self.changed:
            return error
        stored = ", ".join(item["record"] for item in self.changed)
        return error.with_message(
            f"{error.message} (already stored: {stored}; apply the change again)"
        )


async def apply_zones(
    api: ZonesApi, call: ApiRequest, zones: Mapping[bytes, ZoneFile], *, dry_run: bool
) -> ZoneResults:
    """Import or delete zones.

    Raises:
        ApiError: A zone is invalid or could not be stored.
    """
    results = ZoneResults()

    def order(origin: bytes) -> tuple[bool, int]:
        # A child needs its parent's delegation: write parents first, and delete them last.
        deleted = zones[origin].text is None
        return deleted, -len(origin) if deleted else len(origin)

    for origin in sorted(zones, key=order):
        zone = zones[origin]
        name = path_of(head_key(origin))
        existed = api.exists(origin)
        try:
            if zone.text is not None:
                reply = await api.import_file(call, origin, zone.text, dry_run=dry_run)
            elif existed:
                reply = await api.delete(call, origin, dry_run=dry_run)
            else:
                continue
        except ApiError as error:
            located = error.with_message(f"{name}: {error.message}")
            if zone.pointer is not None:
                located.body_fields["pointer"] = zone.pointer
            raise (located if dry_run else results.explain(located)) from None
        if not reply.body["changed"]:
            continue
        action = "delete" if zone.text is None else "replace" if existed else "create"
        entry: dict[str, Any] = {"record": name, "action": action}
        if dry_run:
            entry["before"] = _answers(reply.body, "before") if existed else None
            entry["after"] = None if zone.text is None else _answers(reply.body, "after")
        results.changed.append(entry)
        results.advice += (f"{name}: {item['message']}" for item in reply.body["advice"])
    return results


def _answers(result: Mapping[str, Any], when: str) -> dict[str, Any]:
    """Return the records of each changed DNS answer. `when` is "before" or "after"."""
    return {f"{item['name']} {item['type']}": item[when]["records"] for item in result["direct"]}
