"""API endpoints for DNS zones and their records."""

import heapq
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, partial
from io import BytesIO
from typing import Any

from aiohttp import web

from smartgw.control.api import models
from smartgw.control.api.audit import Audit
from smartgw.control.api.models import page_of
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import etag_of
from smartgw.control.api.responses import ApiError, BodyErrors, parameter
from smartgw.features.dns.api import models as zone_forms
from smartgw.features.dns.api.import_limits import ImportLimits
from smartgw.features.dns.api.models import (
    SOA_TIMES,
    apex_records,
    audit_subject,
    decode_cursor,
    encode_cursor,
    master_file,
    next_version,
    parse_addresses,
    parse_change,
    parse_contact,
    parse_nameservers,
    parse_rrset,
    parse_zone_file,
    path_origin,
    path_rrset,
    rrset_page,
    rrsets_json,
    unknown_rrset,
    unknown_zone,
    zone_json,
    zone_summary,
)
from smartgw.features.dns.api.wildcards import Wildcards
from smartgw.features.dns.api.writes import (
    LARGE_ZONE_RECORDS,
    Plan,
    ZoneChange,
    ZoneWrites,
    plan_edit,
)
from smartgw.features.dns.catalog import Version
from smartgw.features.dns.failover import DnsFailover
from smartgw.features.dns.records import HEADS, head_key
from smartgw.features.dns.service import Nameserver
from smartgw_dns.zones.declarations import Addresses
from smartgw_dns.zones.edits import Change, build
from smartgw_dns.zones.master import MAX_ZONE_FILE_BYTES
from smartgw_dns.zones.records import absolute, read_name, read_type
from smartgw_dns.zones.zone import SOA, RRset, text_of, type_text
from smartgw_hosts.text import read_text

MASTER = "text/dns"

_CONFLICT = ResponseSpec(
    409, "The change violates a zone rule or conflicts with a concurrent change."
)
_CHANGED = ResponseSpec(
    200,
    "Every DNS answer that changes, even through a wildcard or a delegation. Unless this is a dry "
    "run, the change is applied on every gateway within two seconds.",
    zone_forms.ZoneWriteResult,
)
_CREATED = ResponseSpec(201, "Created.", zone_forms.ZoneWriteResult)
_ZONE = "/api/v3/dns/zones/{zone}"
_RRSET = "/api/v3/dns/zones/{zone}/rrsets/{name}/{type}"
_MAX_INLINE_RDATA_BYTES = 20_000
"""Above this many bytes, rdata is converted to text in a thread."""
_MAX_INLINE_FILE_BYTES = 5_000
"""Zone files larger than this are parsed in a thread. This is about 100 records, each of which
takes up to 350 us.
"""
_MAX_INLINE_NAME_BYTES = 500
"""Changes whose names exceed this many bytes are processed in a thread. Each label can add a
changed answer, and comparing 100 answers takes 50 ms.
"""


def _zone_write[F: Callable[..., Awaitable[object]]](
    method: str, path: str, *responses: ResponseSpec, **properties: Any
) -> Callable[[F], F]:
    """Declare an endpoint that changes one zone."""
    properties.setdefault("query", zone_forms.DryRun)
    return endpoint(method, path, _CHANGED, *responses, _CONFLICT, versioned=True, **properties)


class ZonesApi(Endpoints, tag="zones"):
    """Endpoints for zones and their records.

    Args:
        dns: Returns the current DNS server.
        base_domains: Returns the parent domains of app hostnames.
        failover: Provides the addresses for GATEWAYS records.
        free_memory: Returns the bytes by which the configuration can still grow.
    """

    def __init__(
        self,
        dns: Callable[[], Nameserver],
        audit: Audit,
        base_domains: Callable[[], tuple[str, ...]],
        failover: DnsFailover,
        free_memory: Callable[[], int],
    ) -> None:
        self._free_memory = free_memory
        self._failover = failover
        self._writes = ZoneWrites(dns, audit, failover)
        self._base_domains = base_domains

    # ---- zones ----

    @endpoint("GET", "/api/v3/dns/zones", page_of(zone_forms.ZoneSummary, "zones"))
    async def list_zones(self, call: ApiRequest, query: models.Page) -> Reply:
        """List zones.

        Zones are sorted by name.
        """
        dns = self._writes.loaded()
        assert dns.store is not None
        store = dns.store.state_store
        after = f"{HEADS}.{query.cursor}"
        heads = [(head_key(zone.origin), zone.origin) for zone in dns.zones.catalog if zone.known]
        items = heapq.nsmallest(query.limit + 1, (head for head in heads if head[0] > after))
        has_more = len(items) > query.limit
        versions = (dns.zones.version(origin) for _, origin in items[: query.limit])
        return Reply(
            {
                "zones": [zone_summary(version) for version in versions if version is not None],
                "next_cursor": items[query.limit - 1][0].partition(".")[2] if has_more else None,
                "age_seconds": round(store.age or 0.0, 3),
            },
            headers={"Age": str(int(store.age or 0))},
        )

    @endpoint("GET", _ZONE, zone_forms.ZoneResource, versioned=True)
    async def read_zone(self, call: ApiRequest) -> Reply:
        """Get a zone.

        Returns the SOA values and name servers that this gateway currently serves.
        """
        version = self._version(path_origin(call))
        etag = etag_of(version.head)
        if call.conditions.excludes(etag):
            return Reply(body=None, status=304, etag=etag)
        return Reply(zone_json(version), 200, etag)

    @_zone_write("PUT", _ZONE, _CREATED, body=zone_forms.ZoneWrite)
    async def put_zone(self, call: ApiRequest) -> Reply:
        """Create a zone or update its name servers.

        Sets the SOA values and name servers, and leaves all other records unchanged. This operation
        is idempotent.
        """
        origin, body = path_origin(call), call.body
        errors = BodyErrors()
        with errors:
            servers = parse_nameservers(body.nameservers)
        with errors:
            contact = parse_contact(body.contact, origin)
        errors.raise_if_any()
        times = [getattr(body, name) for name in SOA_TIMES]

        def make(before: Version | None) -> Plan:
            if before is None:
                changes = apex_records(
                    origin, servers, contact, body.ttl, times, self._first_serial()
                )
                return Plan(build(origin, changes), None)
            return plan_edit(
                before, apex_records(origin, servers, contact, body.ttl, times, before.zone.serial)
            )

        change = ZoneChange(origin, make, action="zone.put", dry_run=call.query.dry_run)
        return await self._writes.change(call, change)

    @_zone_write("PATCH", _ZONE)
    async def change_zone(self, call: ApiRequest, body: zone_forms.RRsetChanges) -> Reply:
        """Change several record sets atomically.

        The changes are applied atomically, so a CNAME can replace address records, for example.
        """
        origin = path_origin(call)
        errors = BodyErrors()
        changes: list[Change] = []
        for number, item in enumerate(body.changes):
            with errors:
                changes.append(parse_change(item, f"/changes/{number}"))
        errors.raise_if_any()
        return await self._edit(call, origin, changes, action="zone.change", subject={})

    @_zone_write("DELETE", _ZONE)
    async def delete_zone(self, call: ApiRequest) -> Reply:
        """Delete a zone with all its records.

        Queries for its names are then answered from the parent zone if the gateway hosts it, and
        refused otherwise.
        """
        return await self.delete(call, path_origin(call), dry_run=call.query.dry_run)

    def exists(self, origin: bytes) -> bool:
        """Return whether a zone is stored."""
        return self._writes.is_stored(origin)

    async def delete(self, call: ApiRequest, origin: bytes, *, dry_run: bool) -> Reply:
        """Delete a zone for an authorized caller. Raises ApiError."""

        def make(before: Version | None) -> Plan:
            if before is None and not self._writes.is_stored(origin):
                raise unknown_zone(origin)
            return Plan(None, None)

        change = ZoneChange(
            origin,
            make,
            action="zone.delete",
            dry_run=dry_run,
            whole=True,
        )
        return await self._writes.change(call, change)

    # ---- rrsets ----

    @endpoint("GET", f"{_ZONE}/rrsets", zone_forms.RRsetList)
    async def list_rrsets(self, call: ApiRequest, query: zone_forms.RRsetListQuery) -> Reply:
        """List a zone's record sets.

        Record sets are sorted by name in canonical order, then by type.
        """
        version = self._version(path_origin(call))
        name = None if query.name is None else parameter(read_name, absolute(query.name), "name")
        rdtype = None if query.type is None else parameter(read_type, query.type, "type")
        page_args = (version.zone, name, rdtype, decode_cursor(query.cursor), query.limit)
        if version.zone.records > LARGE_ZONE_RECORDS and name is None:
            items, has_more = await self._writes.loaded().executor.run(rrset_page, *page_args)
        else:
            items, has_more = rrset_page(*page_args)
        body = {
            "rrsets": await self._rrsets_json(items),
            "next_cursor": encode_cursor(*items[-1]) if has_more else None,
            "serial": version.zone.serial,
            "etag": etag_of(version.head),
        }
        return Reply(body)

    @endpoint(
        "GET",
        _RRSET,
        zone_forms.RRsetResource,
        versioned=True,
    )
    async def read_rrset(self, call: ApiRequest) -> Reply:
        """Get a record set.

        The ETag applies to the whole zone.
        """
        version = self._version(path_origin(call))
        owner, rdtype = path_rrset(call)
        entry = version.zone.entries.get(owner.lower())
        rrset = None if entry is None else entry.get(rdtype)
        if entry is None or rrset is None:
            raise unknown_rrset(owner, rdtype)
        etag = etag_of(version.head)
        if call.conditions.excludes(etag):
            return Reply(body=None, status=304, etag=etag)
        (rrset_data,) = await self._rrsets_json([(entry.owner, rrset)])
        return Reply(rrset_data, 200, etag)

    async def _rrsets_json(self, items: Sequence[tuple[bytes, RRset]]) -> list[dict[str, Any]]:
        """Return record sets as JSON. This takes a millisecond for 1,000 bytes of rdata."""
        if (
            sum(len(rdata) for _, rrset in items for rdata in rrset.rdatas)
            > _MAX_INLINE_RDATA_BYTES
        ):
            return await self._writes.loaded().executor.run(rrsets_json, items)
        return rrsets_json(items)

    @_zone_write("PUT", _RRSET, _CREATED)
    async def put_rrset(self, call: ApiRequest, body: zone_forms.RRsetWrite) -> Reply:
        """Create or replace a record set.

        Replaces any existing records of this name and type. This operation is idempotent.
        `If-Match` takes the zone's ETag, and `If-None-Match: *` creates the record set only if it
        does not exist.
        """
        origin = path_origin(call)
        owner, rdtype = path_rrset(call)
        change = parse_rrset(
            name=text_of(owner),
            rdtype=type_text(rdtype),
            ttl=body.ttl,
            rdata=body.rdata,
            pointer="",
        )
        return await self._edit(
            call, origin, changes=[change], action="rrset.put", subject=audit_subject(owner, rdtype)
        )

    @_zone_write("DELETE", _RRSET)
    async def delete_rrset(self, call: ApiRequest) -> Reply:
        """Delete a record set.

        If-Match takes the ETag of the zone.
        """
        origin = path_origin(call)
        owner, rdtype = path_rrset(call)
        return await self._edit(
            call,
            origin,
            changes=[Change(owner, rdtype, rrset=None)],
            action="rrset.delete",
            subject=audit_subject(owner, rdtype),
        )

    async def _edit(
        self,
        call: ApiRequest,
        origin: bytes,
        changes: Sequence[Change],
        action: str,
        subject: dict[str, str],
    ) -> Reply:
        single = changes[0] if subject else None

        def exists(before: Version | None) -> bool:
            if single is None or before is None:
                return before is not None
            entry = before.zone.entries.get(single.owner.lower())
            return entry is not None and entry.get(single.rdtype) is not None

        def make(before: Version | None) -> Plan:
            if before is None:
                raise unknown_zone(origin)
            if single is not None and single.rrset is None and not exists(before):
                raise unknown_rrset(single.owner, single.rdtype)
            return plan_edit(before, changes)

        change = ZoneChange(
            origin,
            make,
            action=action,
            dry_run=call.query.dry_run,
            subject=subject,
            exists=exists,
            large=sum(len(change.owner) for change in changes) > _MAX_INLINE_NAME_BYTES,
        )
        return await self._writes.change(call, change)

    # ---- whole files ----

    @endpoint(
        "GET",
        f"{_ZONE}/file",
        ResponseSpec(200, "The master file."),
        versioned=True,
        media_type=MASTER,
    )
    async def export_zone(self, call: ApiRequest) -> Reply | web.Response:
        """Export a zone file.

        The file is in master file format (RFC 1035 5). Importing it produces the same zone.
        """
        version = self._version(path_origin(call))
        etag = etag_of(version.head)
        if call.conditions.excludes(etag):
            return Reply(body=None, status=304, etag=etag)
        zone = version.zone
        # A zone that is split into parts is large in bytes, even if it has few records.
        if zone.records > LARGE_ZONE_RECORDS or version.contents:
            text = await self._writes.loaded().executor.run(master_file, zone)
        else:
            text = master_file(zone)
        return web.Response(body=text, content_type=MASTER, headers={"ETag": f'"{etag}"'})

    @_zone_write("PUT", f"{_ZONE}/file", _CREATED, takes=(MASTER,), most=MAX_ZONE_FILE_BYTES)
    async def import_zone(self, call: ApiRequest) -> Reply:
        """Create or replace a zone from a zone file.

        The import is atomic, and errors include the line number. The file's serial is used if it is
        higher than the current serial. `$GENERATE` is limited in size. `$INCLUDE`, DNSSEC records
        and providers' extensions are rejected.
        """
        origin = path_origin(call)
        try:
            text = read_text(BytesIO(call.body), MAX_ZONE_FILE_BYTES)
        except OSError as error:
            message = f"the file is {error.strerror}"
            raise ApiError(400, "bad_zone_file", message, extra_fields={"line": 0}) from None
        return await self.import_file(call, origin, text, dry_run=call.query.dry_run)

    async def import_file(
        self, call: ApiRequest, origin: bytes, text: str, *, dry_run: bool
    ) -> Reply:
        """Create or replace a zone from a master file for an authorized caller. Raises ApiError."""
        limits = ImportLimits(call, self._free_memory(), self._writes.stored_head(origin))
        limits.check_file(text)
        # Parse the file only once, even if the change is retried after a conflict.
        parse = cache(partial(parse_zone_file, text, origin, limits.check_progress))

        def make(before: Version | None) -> Plan:
            zone, advice = parse()
            if before is not None:
                # Compare what would be stored, so that an unchanged file changes nothing.
                zone = self._writes.apply_declarations(before, Plan(zone, None)).zone or zone
                zone = next_version(before.zone, zone)
            limits.check_client()
            return Plan(zone, changes=None, advice=advice)

        change = ZoneChange(
            origin,
            make,
            action="zone.import",
            dry_run=dry_run,
            # One $GENERATE line can expand to 65,536 records.
            large=len(text) > _MAX_INLINE_FILE_BYTES or "$generate" in text.lower(),
            whole=True,
        )
        return await self._writes.change(call, change)

    # ---- apps ----

    @endpoint("PUT", "/api/v3/dns/app-wildcards", zone_forms.ZoneWriteResults, _CONFLICT)
    async def put_app_wildcards(
        self, call: ApiRequest, query: zone_forms.DryRun, body: zone_forms.AppWildcards
    ) -> Reply:
        """Point all app hostnames at the gateways.

        Creates or updates the wildcard records for app hostnames and domain verification under each
        base domain, so that they resolve to the ready gateways or to the given addresses. Missing
        zones are created. This operation is idempotent.
        """
        errors, nameservers = BodyErrors(), None
        with errors:
            addresses = None if body.addresses is None else parse_addresses(body.addresses)
        with errors:
            nameservers = None if body.nameservers is None else parse_nameservers(body.nameservers)
        errors.raise_if_any()
        if addresses is None:
            # The name server's addresses are fixed, so a gateway that is left out would stay out.
            await self._failover.wait_for_discovery()
        written: list[dict[str, Any]] = []
        for base in self._base_domains():
            try:
                key = read_name(f"{base}.")
                written.append(await self._wildcard(call, key, addresses, nameservers))
            except ApiError as error:
                changed_origins = [
                    item["zone"] for item in written if item["changed"] and not query.dry_run
                ]
                if not changed_origins:
                    raise
                raise error.with_message(
                    f"{base}: {error.message} (already changed: {', '.join(changed_origins)})"
                ) from None
        return Reply({"zones": written})

    async def _wildcard(
        self,
        call: ApiRequest,
        base: bytes,
        addresses: Addresses | None,
        nameservers: list[bytes] | None,
    ) -> Any:
        """Set the wildcard records for one base domain, and return the effects."""
        parent = (await self._writes.newest(dry_run=call.query.dry_run)).find(base, SOA)
        origin = base if parent is None else parent.origin
        wildcards = Wildcards(base, addresses, nameservers, call.body.ttl)

        def make(before: Version | None) -> Plan:
            if before is None:
                gateways = self._failover.known_addresses()
                return wildcards.plan_new_zone(self._first_serial(), gateways)
            return wildcards.plan_edit(before)

        change = ZoneChange(
            origin,
            make,
            action="zone.wildcard",
            dry_run=call.query.dry_run,
            subject={"base_domain": text_of(base)},
        )
        reply = await self._writes.change(call, change)
        return reply.body

    # ---- helpers ----

    def _version(self, origin: bytes) -> Version:
        version = self._writes.loaded().zones.version(origin)
        if version is None:
            raise self._writes.with_hint(unknown_zone(origin), origin)
        return version

    def _first_serial(self) -> int:
        """Return an initial serial higher than any used by a deleted zone of the same name."""
        return int(time.time()) & 0xFFFF_FFFF or 1
