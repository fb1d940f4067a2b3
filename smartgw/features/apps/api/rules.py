"""API endpoints for app rules: routes, upstreams and plugins.

A rules document is stored as submitted, except for `restricted_urls`. The audit log records only
its digest, because plugin settings can contain secrets.
"""

import json
import logging
import secrets
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from pydantic import Field

from smartgw.base.documents import decoding_memory, load_toml
from smartgw.base.source_lines import SourceLines
from smartgw.control.api.models import DEFAULT_PAGE, MAX_PAGE, ExternalModel, Model, PageSize, Time
from smartgw.control.api.operations import (
    ApiRequest,
    Endpoints,
    Reply,
    ResponseSpec,
    endpoint,
)
from smartgw.control.api.resources import Records, store_of
from smartgw.control.api.responses import ApiError, BadBody, newer_version, not_stored, unavailable
from smartgw.control.context import Context
from smartgw.features.apps.parsed import readable_rules
from smartgw.features.apps.queries import get_app, get_rules
from smartgw.features.apps.records import (
    PLATFORM,
    RULE_PARTS,
    RULES,
    RulesHead,
    RulesPart,
    app_key,
    rules_key,
    rules_part_key,
)
from smartgw.features.apps.restricted_urls import FIELD, added_urls
from smartgw.features.apps.route_analysis import RouteAdvice, route_warnings
from smartgw.features.apps.rules_toml import format_rules
from smartgw.features.apps.split_edits import BadSplit, SplitEdit, with_split
from smartgw.features.apps.splits import HealthyHosts, RouteShares, route_splits, split_warnings
from smartgw.proxy import app_rules
from smartgw.proxy.plugins.python.plugin import PythonPlugin
from smartgw.routing.rules.describe import match_text, target_text, upstream_text
from smartgw.routing.rules.document import AppUpstream, Route, Rules, RulesRefused, RulesViolation
from smartgw.routing.rules.mistakes import refuse_new_mistakes
from smartgw.routing.rules.plugin_entry import PluginEntry
from smartgw.routing.rules.reader import MAX_BYTES
from smartgw.routing.rules.table import RouteTable
from smartgw.state.config_state import ConfigState, is_newer
from smartgw.state.interface import ChangeRefused, Conflict, Intent, StateStore, StateUnavailable
from smartgw.state.kinds import key_of
from smartgw.state.lookups import BY_APP
from smartgw.state.parts import ID_BYTES, ORPHAN_AGE_SECONDS, part_name, split_content
from smartgw.state.tenant_queue import TenantExecutor
from smartgw_hosts.cache import MIB, Cache
from smartgw_hosts.protocol.strict_json import parse_object
from smartgw_hosts.shell import shell

_log = logging.getLogger(__name__)


class AppRules(ExternalModel):
    """The rules of an app."""

    schema_file = Path(__file__).with_name("rules_schema.json")


class GlobalPlugins(AppRules):
    """The plugins for all apps."""


class FormattedRules(Model):
    """A rules document as JSON and as TOML."""

    rules: dict[str, Any] = Field(examples=[{"routes": [{"name": "all"}]}])
    toml: str = Field(
        examples=['[[routes]]\nname = "all"\n'],
        description="The same rules in a standard layout, without comments.",
    )


class SplitPreview(Model):
    """The result of changing a traffic split."""

    rules: dict[str, Any] = Field(
        examples=[{"routes": [{"name": "beta", "to": {"hosts": 75, "v2": 25}}]}],
        description="The app's rules with the new split.",
    )
    split: RouteShares


class RulesAdvice(Model):
    """A warning about rules that are valid but probably not what was intended."""

    route: str | None = Field(
        examples=["api"],
        description="The affected route, or null if the warning applies to all requests.",
    )
    hidden_by: str | None = Field(
        examples=["maintenance"], description="The route that shadows this route."
    )
    message: str = Field(
        examples=[
            "route api is unreachable: it is shadowed by the higher-priority route maintenance"
        ]
    )


class RulesWriteResult(Model):
    """The result of storing rules."""

    app_id: str | None = Field(
        examples=["shop"], description="The app ID, or null for the global plugins."
    )
    digest: str = Field(
        examples=["9f86d081884c7d65"], description="A digest of the rules document."
    )
    advice: list[RulesAdvice]
    updated_at: Time


class RoutesQuery(Model):
    """Query parameters for listing routes."""

    limit: PageSize = DEFAULT_PAGE


class RouteSummary(Model):
    """One match condition of a route."""

    name: str = Field(examples=["beta"])
    priority: int = Field(examples=[0])
    match: str = Field(
        examples=["GET /api/* cookie:beta=1"], description="The requests that match."
    )
    to: str = Field(examples=["hosts 95, v2 5"], description="The upstreams and their weights.")
    plugins: list[str] = Field(examples=[["basic_auth"]])


class UpstreamSummary(Model):
    """An upstream that routes can send requests to."""

    name: str = Field(examples=["v2"])
    to: str = Field(examples=["its hosts of version 2.*"])


class RulesSummary(Model):
    """A summary of an app's rules. If there are no routes, all requests go to the app's hosts."""

    routes: list[RouteSummary] = Field(
        description="Routes in evaluation order. The first match wins."
    )
    found: int = Field(examples=[1], description="The total number of match conditions.")
    splits: list[RouteShares] = Field(description="The traffic shares of each route in `routes`.")
    upstreams: list[UpstreamSummary]
    plugins: list[str] = Field(
        examples=[["headers"]], description="Plugins that run for every request."
    )


_WRITE_RESPONSES = (
    ResponseSpec(200, "Replaced or unchanged.", RulesWriteResult),
    ResponseSpec(201, "Created.", RulesWriteResult),
)
_JSON: Final = "application/json"
_TOML: Final = "application/toml"
_MAX_DECODING_BYTES: Final = 48 << 20
_RULES_PATH: Final = "/api/v3/apps/{app_id}/rules"
_PLUGINS_PATH: Final = "/api/v3/plugins"


class RulesApi(Endpoints, tag="apps"):
    """Endpoints for app rules and global plugins."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._records = Records(context, kind=RULES, name="rules", shown=_summary, with_etag=False)
        self._executor = TenantExecutor()

    @endpoint("GET", _RULES_PATH, AppRules, versioned=True)
    async def read_rules(self, call: ApiRequest) -> Reply:
        """Get an app's rules.

        Returns the document as it was submitted.
        """
        app_id = call.path.get("app_id", PLATFORM)
        reply = self._records.read(call, rules_key(app_id), f"of {app_id or 'the platform'}")
        durable = store_of(self._context)
        if reply.status != 200:
            return reply
        document = get_rules(durable.state, app_id)
        return replace(reply, body=json.loads(document or b"{}"))

    @endpoint("GET", f"{_RULES_PATH}/formatted", FormattedRules, versioned=True)
    async def read_formatted_rules(self, call: ApiRequest) -> Reply:
        """Get an app's rules for editing.

        Returns the document both as JSON and as TOML, with the ETag of the rules.
        """
        reply = await self.read_rules(call)
        if reply.status != 200:
            return reply
        return replace(reply, body=await self._formatted(call, reply.body))

    @endpoint(
        "POST",
        f"{_RULES_PATH}/format",
        FormattedRules,
        takes=(_JSON, _TOML),
        most=MAX_BYTES,
        takes_model=AppRules,
        stateless=True,
    )
    async def format_rules(self, call: ApiRequest) -> Reply:
        """Validate and format rules.

        Accepts JSON or TOML, returns both, and stores nothing. Errors include their line numbers.
        Quotas and secrets are checked only when the rules are stored, or in a change's dry run.
        """
        value, _ = await self._read_app_rules(call)
        return Reply(await self._formatted(call, value))

    @endpoint("POST", f"{_RULES_PATH}/split", SplitPreview, stateless=True)
    async def preview_split(self, call: ApiRequest, body: SplitEdit) -> Reply:
        """Preview a traffic split.

        Returns the app's rules with new shares for one route, and where its requests would go with
        the hosts that are healthy now. Stores nothing.
        """
        app_id, state = call.path["app_id"], store_of(self._context).state
        _check_apps(state, app_id, Rules())
        hosts = self._context.extensions.healthy_hosts(app_id)
        document = get_rules(state, app_id)
        return Reply(await self._executor.run(call.tenants, _preview_split, document, body, hosts))

    async def _formatted(self, call: ApiRequest, rules: Any) -> dict[str, Any]:
        return {"rules": rules, "toml": await self._executor.run(call.tenants, format_rules, rules)}

    async def _read_app_rules(self, call: ApiRequest) -> tuple[object, Rules]:
        """Return the decoded request body and its rules. Raises ApiError."""
        durable = store_of(self._context)
        state = None if durable.age is None else durable.state

        def read(value: object) -> Rules:
            rules = app_rules.read(value)
            if state is not None:
                _check_apps(state, call.path["app_id"], rules)
            refuse_new_mistakes(value, get_rules(durable.state, call.path["app_id"]))
            return rules

        return await self._executor.run(call.tenants, read_body, call, read)

    @endpoint("GET", "/api/v3/apps/{app_id}/routes", RulesSummary)
    async def read_routes(self, call: ApiRequest, query: RoutesQuery) -> Reply:
        """List an app's routes.

        Returns a summary of each route in evaluation order, without secrets.
        """
        app_id, durable = call.path.get("app_id", PLATFORM), store_of(self._context)
        document = get_rules(durable.state, app_id)
        try:
            summary = await self._executor.run(
                call.tenants, _summarize_rules, app_id, document or b"{}"
            )
        except ValueError as error:
            # The rules were written by a different gateway version.
            raise unavailable(f"the rules cannot be read: {error}") from None
        routes = summary["routes"][: query.limit]
        hosts = self._context.extensions.healthy_hosts(app_id)
        names = {route["name"] for route in routes}
        splits = await self._executor.run(call.tenants, _splits, document, names, hosts)
        return Reply({**summary, "routes": routes, "splits": splits})

    @endpoint(
        "PUT",
        _RULES_PATH,
        *_WRITE_RESPONSES,
        versioned=True,
        takes=(_JSON, _TOML),
        most=MAX_BYTES,
        takes_model=AppRules,
        previews=True,
    )
    async def put_rules(self, call: ApiRequest) -> Reply:
        """Replace an app's rules.

        The rules take effect on every gateway within two seconds, and no request sees a mix of old
        and new rules. `advice` lists unreachable routes.
        """
        app_id = call.path["app_id"]
        value, rules = await self._read_app_rules(call)
        if call.service.permissions.apps is not None:
            assert isinstance(value, dict)
            stored = get_rules(store_of(self._context).state, app_id)
            old = await self._executor.run(call.tenants, readable_rules, stored)
            if added := added_urls(old, rules):
                value[FIELD] = sorted(added.union(value.get(FIELD) or ()))
        return await self._put(call, app_id, value, rules)

    @endpoint(
        "GET",
        _PLUGINS_PATH,
        GlobalPlugins,
        ResponseSpec(404, "No global plugins are set."),
        versioned=True,
    )
    async def read_plugins(self, call: ApiRequest) -> Reply:
        """Get the global plugins.

        Returns the document as it was submitted.
        """
        return await self.read_rules(call)

    @endpoint(
        "PUT",
        _PLUGINS_PATH,
        *_WRITE_RESPONSES,
        versioned=True,
        takes=(_JSON, _TOML),
        most=MAX_BYTES,
        takes_model=GlobalPlugins,
        previews=True,
    )
    async def put_plugins(self, call: ApiRequest) -> Reply:
        """Replace the global plugins.

        Accepts JSON or TOML with a `plugins` list. Global plugins run for all apps, before each
        app's own plugins. An empty list removes them.
        """
        stored = get_rules(store_of(self._context).state, PLATFORM)

        def read(value: object) -> tuple[PluginEntry, ...]:
            plugins = app_rules.read_platform(value)
            refuse_new_mistakes(value, stored)
            return plugins

        value, plugins = await self._executor.run(call.tenants, read_body, call, read)
        return await self._put(call, PLATFORM, value, Rules(plugins=plugins))

    async def _put(self, call: ApiRequest, app_id: str, value: object, rules: Rules) -> Reply:
        """Store a rules document and add any warnings to the reply."""
        reply = await self._store(call, app_id, value)
        hosts = self._context.extensions.healthy_hosts(app_id)
        advice = await self._executor.run(
            call.tenants, advice_for, app_id, rules, self._context.settings.plugins.dir, hosts
        )
        return replace(reply, body={**reply.body, "advice": advice})

    async def _store(self, call: ApiRequest, app_id: str, value: object) -> Reply:
        """Store a rules document, writing the parts first and the head record last."""
        content, *pieces = split_content(canonical_json(value))
        subject = {"app_id": app_id}
        durable = store_of(self._context)
        before = _parts(durable.state, app_id)
        if not (pieces or before):
            return await self._records.put(call, RulesHead(app_id, content), subject)
        parts = [
            RulesPart(app_id, part_name(secrets.token_bytes(ID_BYTES)), piece) for piece in pieces
        ]
        head = RulesHead(app_id, content, tuple(part.name for part in parts))
        try:
            if parts:
                # Check and review the whole document, because a dry run ends at its first write.
                await durable.sync()
                self._records.check_conditions(call, durable.state.stored(key_of(head)))
                change = {key_of(record): record for record in (*parts, head)}
                await durable.commit(lambda _: change, call.intent, dry_run=True)
            for part in parts:
                await durable.write(part, 0, intent=call.intent)
        except (Conflict, StateUnavailable) as error:
            raise not_stored(StateUnavailable(str(error))) from None
        try:
            reply = await self._records.put(call, head, subject)
        except (ApiError, ChangeRefused) as refused:
            # Delete the orphaned parts so that a tenant cannot fill up the state. Keep them after a
            # 503, because the head may still have been stored.
            if refused.status != 503:
                await _delete_unused_parts(durable, app_id, frozenset(head.parts), call.intent)
            raise
        await _delete_unused_parts(durable, app_id, before, call.intent)
        return reply

    @endpoint(
        "DELETE",
        _RULES_PATH,
        ResponseSpec(204, "The rules were deleted."),
        versioned=True,
        previews=True,
    )
    async def delete_rules(self, call: ApiRequest) -> Reply:
        """Delete an app's rules.

        All requests then go to the app's own hosts.
        """
        app_id = call.path.get("app_id", PLATFORM)
        durable = store_of(self._context)
        before = _parts(durable.state, app_id)
        reply = await self._records.delete(call, rules_key(app_id), {"app_id": app_id})
        if before:
            await _delete_unused_parts(durable, app_id, before, call.intent)
        return reply


def read_body[T](
    call: ApiRequest, read: Callable[[object], T], max_memory: int = _MAX_DECODING_BYTES
) -> tuple[object, T]:
    """Return the decoded request body and the result of `read` for it. Raises ApiError."""
    is_toml = call.request.content_type == _TOML
    if decoding_memory(call.body, is_toml=is_toml) > max_memory:
        fix = "split it, or send it as JSON" if is_toml else "split it"
        raise BadBody(("", f"has too many values for this gateway's memory; {fix}"))
    try:
        text = call.body.decode("utf-8-sig")
        value = parse_object(_as_json(text) if is_toml else text.encode())
        return value, read(value)
    except RulesRefused as refused:
        raise _bad_rules_error(*_with_lines(refused.faults, text)) from None
    except ValueError as error:
        raise BadBody(
            ("", f"is not {'valid TOML' if is_toml else 'a valid JSON object'}: {error}")
        ) from None


def _with_lines(faults: tuple[RulesViolation, ...], text: str) -> list[RulesViolation]:
    """Add a line number to each error, unless the document has only one line."""
    if "\n" not in text.strip():
        return list(faults)
    source = SourceLines(text)
    return [
        replace(fault, message=f"{fault.message} (line {line})")
        if (line := source.line_of(fault.pointer))
        else fault
        for fault in faults
    ]


def canonical_json(value: object, max_bytes: int = MAX_BYTES) -> bytes:
    """Serialize a document for storage. Raises BadBody if it is too large."""
    document = json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()
    if len(document) > max_bytes:
        raise BadBody(("", f"is {len(document):,} bytes as JSON, but the maximum is {max_bytes:,}"))
    return document


def _as_json(text: str) -> bytes:
    """Convert TOML to JSON, with dates and times as strings. Raises ValueError."""
    try:
        return json.dumps(load_toml(text), default=str).encode()
    except RecursionError:
        raise ValueError("the document is nested too deeply") from None


def _check_apps(desired: ConfigState, app_id: str, rules: Rules) -> None:
    """Raise ApiError for an unregistered app, and RulesRefused for another tenant's upstream."""
    if is_newer(desired.records.get(app_key(app_id))):
        raise newer_version(f"app {app_id}")
    app = get_app(desired, app_id)
    if app is None:
        message = f"app {app_id} is not registered; run `{shell(t'smartgw apps create {app_id}')}`"
        raise ApiError(404, "unknown_app", message)
    faults = []
    for name, upstream in rules.upstreams:
        if isinstance(upstream, AppUpstream):
            other = get_app(desired, upstream.app_id)
            if other is None or other.effective_tenant != app.effective_tenant:
                message = f"app {upstream.app_id} is not registered in the same tenant"
                faults.append(RulesViolation(f"/upstreams/{name}/app", message))
    if faults:
        raise RulesRefused(*faults)


def _bad_rules_error(*faults: RulesViolation) -> BadBody:
    return BadBody(*((fault.pointer, fault.message) for fault in faults))


def advice_for(
    app_id: str, rules: Rules, folder: Path | None, hosts: HealthyHosts = None
) -> list[dict[str, str | None]]:
    """Return warnings about likely mistakes. `folder` is the Python plugin directory."""
    warnings = [*route_warnings(RouteTable(app_id, rules)), *split_warnings(rules, hosts)]
    plugin_lists = [(None, rules.plugins), *((route.name, route.plugins) for route in rules.routes)]
    for name, plugins in plugin_lists:
        for plugin in plugins:
            if isinstance(plugin, PythonPlugin) and not (
                folder and (folder / plugin.file).exists()
            ):
                reason = f"{plugin.file} is missing from plugins.dir"
                warnings.append(
                    RouteAdvice(name, f"this gateway keeps the previous rules: {reason}")
                )
    return [asdict(warning) for warning in warnings]


_SUMMARIES: Cache[tuple[str, bytes], dict[str, Any]] = Cache(4 * MIB)


def _summarize_rules(app_id: str, document: bytes) -> dict[str, Any]:
    """Return a `RulesSummary` of a document. Cached because dashboards poll every second."""
    summary = _SUMMARIES.entries.get((app_id, document))
    if summary is None:
        summary = _build_summary(app_id, document)
        _SUMMARIES.put((app_id, document), summary, len(document) + 5 * len(repr(summary)))
    return summary


def _splits(document: bytes | None, names: set[str], hosts: HealthyHosts) -> list[dict[str, Any]]:
    """Return the `RouteShares` of each route with one of these names."""
    rules = readable_rules(document)
    listed = tuple(route for route in rules.routes if route.name in names)
    return [split.model_dump() for split in route_splits(replace(rules, routes=listed), hosts)]


def _preview_split(document: bytes | None, edit: SplitEdit, hosts: HealthyHosts) -> dict[str, Any]:
    """Return a `SplitPreview`. Raises ApiError."""
    splits = route_splits(readable_rules(document), None)
    routes = [split.route for split in splits]
    if edit.route not in routes:
        raise BadBody(("/route", "is not one of the app's routes"))
    position = routes.index(edit.route)
    try:
        edited = with_split(parse_object(document or b"{}"), splits[position], edit)
        rules = app_rules.read(edited)
    except BadSplit as error:
        raise ApiError(400, "bad_body", str(error), pointer=error.pointer) from None
    except RulesRefused as refused:
        raise _bad_rules_error(*refused.faults) from None
    return {"rules": edited, "split": route_splits(rules, hosts)[position].model_dump()}


def _destination(rules: Rules, route: Route) -> str:
    """Say where a route's requests go, unless a plugin answers all of them."""
    for plugin in (*rules.plugins, *route.plugins):
        if plugin.fixed_status and not plugin.admits_only_some():
            return f"status {plugin.fixed_status}"
    return target_text(route)


def _build_summary(app_id: str, document: bytes) -> dict[str, Any]:
    rules = app_rules.read(parse_object(document), strict=False)
    rows = RouteTable(app_id, rules).rows
    return {
        "routes": [
            {
                "name": row.route.name,
                "priority": row.route.priority,
                "match": match_text(row),
                "to": _destination(rules, row.route),
                "plugins": [plugin.name for plugin in row.route.plugins],
            }
            for row in rows[:MAX_PAGE]
        ],
        "found": len(rows),
        "upstreams": [
            {"name": name, "to": upstream_text(upstream)} for name, upstream in rules.upstreams
        ],
        "plugins": [plugin.name for plugin in rules.plugins],
    }


def _summary(_: ConfigState, head: RulesHead) -> dict[str, Any]:
    """Summarize rules for the audit log and the API response without exposing secrets."""
    return {
        "app_id": head.app_id or None,
        "digest": sha256(head.content + "".join(head.parts).encode()).hexdigest()[:16],
        "advice": [],
    }


def _parts(desired: ConfigState, app_id: str) -> frozenset[str]:
    """Return the names of the parts of an app's rules."""
    head = desired.get(rules_key(app_id), RulesHead)
    return frozenset(() if head is None else head.parts)


async def _delete_unused_parts(
    durable: StateStore, app_id: str, before: frozenset[str], intent: Intent
) -> None:
    """Delete the superseded parts in `before`, and parts left behind by interrupted writes."""
    desired, prefix = durable.state, rules_part_key(app_id, "")
    needed = _parts(desired, app_id)
    unused_keys = [
        key
        for key in desired.find_keys(RULE_PARTS, BY_APP, app_id)
        if (stored := desired.stored(key)) is not None
        and (name := key.removeprefix(prefix)) not in needed
        and (name in before or time.time() - stored.time > ORPHAN_AGE_SECONDS)
    ]
    for key in unused_keys:
        try:
            await durable.delete(key, intent=intent)
        except (Conflict, StateUnavailable) as error:
            _log.info("rules: could not delete an unused part: %s", error)
            return
