"""Builds the responses of the traffic API for one caller."""

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import chain
from operator import itemgetter
from typing import Any, Final

from smartgw.base.errors import Reason
from smartgw.base.pasted import Search, request_id_in, request_text, unwrapped
from smartgw.base.permissions import DEFAULT_TENANT, Permissions
from smartgw.control.api.models import Model, TableQuery
from smartgw.control.api.responses import bad_parameter, unknown
from smartgw.control.context import Context
from smartgw.control.live_status import LiveState, Reader, Status
from smartgw.features.apps.api.access import AccessReader
from smartgw.features.apps.queries import app_at, get_app
from smartgw.features.apps.records import App
from smartgw.features.hosts.api.hosts import HostRow
from smartgw.features.hosts.records import tokens_of_host
from smartgw.features.hosts.tunnels.joining import app_url
from smartgw.features.traffic import messages, models
from smartgw.features.traffic.collector import Collector
from smartgw.features.traffic.history import ENTERED, HANDLED, TIERS, SeriesKey
from smartgw.features.traffic.inventory import AppEntry, HostCount, HostIndex, HostKey, state_rank
from smartgw.features.traffic.messages import QueryType, TrafficAnswer
from smartgw.features.traffic.peers import MAX_CACHE_SECONDS, Peers
from smartgw.features.traffic.recorder import (
    MINUTE_SECONDS,
    STEP_SECONDS,
    Part,
    TallyTable,
    deployment_name,
)
from smartgw.features.traffic.tally import Tally
from smartgw.routing.model_catalog import Deployment, ModelCatalog
from smartgw.state.lookups import BY_TENANT
from smartgw.telemetry.recent_requests import (
    FRESH_SECONDS,
    MAX_PATH,
    MESSAGES,
    NOT_KEPT,
    is_same_id,
    list_priority,
)
from smartgw_hosts.tunnel.inventory import split_host_id

type Json = dict[str, Any]
Key = tuple[str, str]
"""A tenant and an app, or a cluster and a host."""

RANGES: Final[Mapping[models.Range, tuple[int, int]]] = {
    "15m": (0, 90),
    "1h": (0, 360),
    "6h": (1, 72),
    "24h": (1, 288),
    "7d": (2, 168),
}
"""The tier and the number of steps of each range."""
_TRAFFIC_COLUMNS: Final[Mapping[str, Callable[[Tally], float | None]]] = {
    "rate": lambda tally: tally.requests,
    "failed": lambda tally: tally.failed,
    "p95_ms": lambda tally: tally.latency_ms(0.95),
}
_ROWS_PER_QUERY: Final = 200
"""This many IDs or requests fit in one NATS message."""
_URGENCY: Final = (
    LiveState.DOWN,
    LiveState.READ_ONLY,
    LiveState.DEGRADED,
    LiveState.PENDING,
    LiveState.LIVE,
    LiveState.SLEEPING,
)
_DEGRADED_RATIO: Final = 0.25
"""A reachable deployment is degraded if this share of its recent calls failed."""
_NO_TRAFFIC: Final = Tally()
_NO_HOSTS: Final = HostCount()


class View:
    """The installation as one API call sees it.

    Args:
        gateway: The only gateway to query, or "" for all. Its answers are not cached.
    """

    def __init__(
        self,
        *,
        context: Context,
        peers: Peers,
        collector: Collector,
        access: AccessReader,
        permissions: Permissions,
        gateway: str,
    ) -> None:
        self._context = context
        self._peers = peers
        self._collector = collector
        self._access = access
        self._gateway = gateway
        self._state = context.state
        self._hosts = HostIndex()
        self._permissions = permissions
        tenants = permissions.tenants
        self._tenants = None if tenants is None else tuple(sorted(tenants))
        self._answered: set[str] | None = None
        self._now = time.time()

    # ---- the summary ----

    async def summary(self) -> Json:
        """Return a `TrafficSummary`."""
        await self._load_hosts()
        hosts = HostCount()
        for key in self._visible_hosts():
            hosts.add(self._hosts.hosts[key])
        total = self._minute_query(TallyTable.TOTAL, *self._total_keys())
        handled: dict[str, Tally] = {}
        forwards: Mapping[Key, Tally] = {}
        if self._tenants is None:
            totals, forwarded, by_gateway = await self._query_together(
                messages.MINUTE,
                total,
                self._minute_query(TallyTable.FORWARDS, HANDLED),
                self._minute_query(TallyTable.TOTAL, HANDLED),
            )
            entered, forwards = _sum_rows(totals), _sum_rows(forwarded)
            for name, answer in sorted(by_gateway.items()):
                handled[name] = Tally.sum(Tally.unpack(packed) for _, packed in answer.rows)
        else:
            entered = await self._traffic(total)
        return {
            "coverage": self._coverage(),
            "stats": self._stats(Tally.sum(entered.values())),
            "hosts": hosts.as_json(),
            "hosts_message": hosts.describe(is_complete=self._hosts_note() is None),
            "clusters": self._clusters(handled) if self._tenants is None else [],
            "gateways": {name: self._stats(tally) for name, tally in handled.items()},
            "flows": [
                {"from": source, "to": target, "rate": self._stats(tally)["rate"]}
                for (source, target), tally in sorted(forwards.items())
            ],
        }

    def _clusters(self, handled: Mapping[str, Tally]) -> list[Json]:
        directory = self._context.view.clusters
        states = {self._context.settings.cluster: "active"}
        for cluster in () if directory is None else directory.clusters:
            states[cluster.id] = cluster.state.value
        traffic: defaultdict[str, Tally] = defaultdict(Tally)
        for name, tally in handled.items():
            traffic[_cluster_of(name)].add(tally)
        return [
            {
                "id": cluster_id,
                "state": states.get(cluster_id, "unlisted"),
                "hosts": self._hosts.by_cluster.get(cluster_id, _NO_HOSTS).as_json(),
                "stats": self._stats(traffic[cluster_id]),
            }
            for cluster_id in sorted(states.keys() | traffic.keys())
        ]

    # ---- time series ----

    async def series(self, query: models.TrafficHistoryQuery) -> Json:
        """Return a `TrafficHistory`."""
        tier, length = RANGES[query.range]
        step_seconds = TIERS[tier].seconds
        # The series ends with the newest ten seconds that even a cached answer covers in full.
        end = int(self._now - MAX_CACHE_SECONDS) // STEP_SECONDS * STEP_SECONDS
        last = (end - 1) // step_seconds
        steps = range(last - length + 1, last + 1)
        peer_query = messages.SeriesQuery(
            keys=self._series_keys(query),
            part=self._series_part(query),
            tier=tier,
            first=steps.start,
        )
        answers = (await self._query(messages.SERIES, peer_query)).values()
        tallies: defaultdict[int, Tally] = defaultdict(Tally)
        for step, packed in chain(*(answer.steps for answer in answers)):
            tallies[step].add(Tally.unpack(packed))
        columns: Json = {"rate": [], "error_rate": [], "p50_ms": [], "p95_ms": []}
        for step in steps:
            # In the longer ranges, the last step is still in progress.
            seconds = min(step_seconds, self._now - step * step_seconds)
            for name, value in _point(tallies.get(step), seconds).items():
                columns[name].append(value)
        return {
            "coverage": self._coverage(past=True),
            "partial": any(answer.partial for answer in answers),
            "step_seconds": step_seconds,
            "times": [step * step_seconds for step in steps],
            **columns,
        }

    def _series_keys(self, query: models.TrafficHistoryQuery) -> tuple[SeriesKey, ...]:
        if query.app:
            return (self._find_app(query.app),)
        is_handled = query.gateway or (query.reason and self._tenants is None)
        return (HANDLED,) if is_handled else self._total_keys()

    def _series_part(self, query: models.TrafficHistoryQuery) -> Part | None:
        if not query.host and not query.reason:
            return None
        if RANGES[query.range][0]:
            raise bad_parameter("range", "range: must be 15m or 1h for a host or a reason")
        if not query.host:
            return TallyTable.ERRORS, query.reason
        if query.reason or not query.app:
            raise bad_parameter("host", "host: requires app, and cannot be combined with reason")
        if self._tenants is not None and self._context.apps.uses_foreign_hosts(query.app):
            raise bad_parameter("host", "host: omit it, because this app uses shared hosts")
        return TallyTable.HOSTS, query.host

    def _total_keys(self) -> tuple[SeriesKey, ...]:
        if self._tenants is None:
            return (ENTERED,)
        return tuple((tenant, "") for tenant in self._tenants if tenant)

    # ---- apps ----

    async def apps(self, query: models.AppTrafficQuery) -> Json:
        """Return an `AppTrafficList`."""
        await self._load_hosts()
        catalog = self._collector.catalog(self._hosts, self._tenants)
        self._state = catalog.state
        visible = catalog.ordered
        found = visible
        search = Search.of(query.match)
        named = {search.text, unwrapped(query.match)} if search.text else set()
        if search.text:
            named.add(app_at(catalog.state, search.name, self._context.settings.base_domains) or "")
            found = [app for app in found if app.app_id in named or search.matches(app.text)]
        if not query.sort:
            found = sorted(found, key=lambda app: -1 if app.app_id in named else self._urgency(app))
        busiest = messages.MinuteQuery(tables=(TallyTable.TOTAL,), tenants=self._tenants)
        page = await self._page(found, query, busiest, _series_key)
        rows = [self._app_row(app.app_id, tally) for app, tally in page]
        await self._access.add_to(rows, self._state, self._permissions.tenants)
        return {"apps": rows, **self._page_fields(query, len(found), len(visible))}

    async def app(self, app_id: str) -> Json:
        """Return an `AppTrafficDetail`."""
        key = self._find_app(app_id)
        await self._load_hosts()
        if self._tenant_of(app_id) is None and app_id not in self._hosts.by_app:
            raise unknown("app", app_id)
        totals, failures = await self._query_together(
            messages.MINUTE,
            self._minute_query(TallyTable.TOTAL, key),
            self._minute_query(TallyTable.ERRORS, key),
        )
        traffic, by_cluster = _sum_rows(totals), _sum_rows(failures)
        errors: Counter[str] = Counter()
        for (_, reason), tally in by_cluster.items():
            errors[reason] += tally.requests
        row = self._app_row(app_id, traffic.get(key, _NO_TRAFFIC))
        await self._access.add_to([row], self._state, self._permissions.tenants)
        avoided = self._context.extensions.statuses.avoided_by_app(app_id)
        row["avoided"] = [item.model_dump(mode="json") for item in avoided]
        hosts = self._hosts.by_app.get(app_id, _NO_HOSTS)
        row["hosts_message"] = hosts.describe(is_complete=self._hosts_note() is None)
        return row | {"coverage": self._coverage(), "errors": dict(errors.most_common())}

    def _app_row(self, app_id: str, traffic: Tally) -> Json:
        record = get_app(self._state, app_id)
        return {
            "app_id": app_id,
            "tenant": self._tenant_of(app_id),
            "state": None if record is None else record.state.value,
            "url": app_url(app_id, self._state, self._context.settings) or None,
            "owner": self._context.apps.owner(app_id),
            "status": self._context.extensions.statuses.app(app_id).view(
                Reader.of(self._permissions)
            ),
            "hosts": self._hosts.by_app.get(app_id, _NO_HOSTS).as_json(),
            "stats": self._stats(traffic),
        }

    def _urgency(self, app: AppEntry) -> int:
        """Rank the apps that are not live first, unless they were turned off."""
        if not self._context.apps.is_active(app.app_id):
            return len(_URGENCY)
        status = self._context.extensions.statuses.app(app.app_id)
        if status.reason == "tenant_suspended":
            return len(_URGENCY)
        return _URGENCY.index(status.state)

    def _tenant_of(self, app_id: str) -> str | None:
        record = get_app(self._state, app_id)
        return None if record is None else record.effective_tenant

    def _can_see(self, app_id: str) -> bool:
        is_own = self._tenants is None or self._tenant_of(app_id) in self._tenants
        return is_own and self._permissions.covers_app(app_id)

    def _find_app(self, app_id: str) -> SeriesKey:
        """Return the series of an app in a parameter. An operator may also name an unknown app."""
        if not self._can_see(app_id):
            raise unknown("app", app_id)
        return self._tenant_of(app_id) or DEFAULT_TENANT, app_id

    # ---- models ----

    async def catalog_models(self, app_id: str, query: TableQuery) -> Json:
        """Return a `ModelTrafficList`, which is empty if the app is not a catalog."""
        key = self._find_app(app_id)
        app = get_app(self._state, app_id)
        if app is None:
            raise unknown("app", app_id)
        catalog = (app.access and app.access.catalog) or ModelCatalog({})
        found = list(filter(Search.of(query.match).matches, catalog.models))
        page = found[query.offset : query.offset + query.limit]
        deployments = {
            deployment_name(model, deployment.deployment_id): (model, deployment)
            for model in page
            for deployment in sorted(catalog.models[model], key=lambda entry: entry.priority)
        }
        minute, hour = await self._deployment_calls(key, tuple(deployments))
        rows: dict[str, Json] = {
            model: {"name": model, "default": model == catalog.default, "deployments": []}
            for model in page
        }
        for name, (model, deployment) in deployments.items():
            row = self._deployment_row(app_id, deployment, minute[name], hour[name])
            rows[model]["deployments"].append(row)
        fields = self._page_fields(query, len(found), len(catalog.models))
        return {"models": list(rows.values()), **fields}

    async def _deployment_calls(
        self, key: SeriesKey, names: tuple[str, ...]
    ) -> tuple[Mapping[str, Tally], Mapping[str, Tally]]:
        """Return the last minute and the last hour of deployments, summed over the gateways."""
        minute: defaultdict[str, Tally] = defaultdict(Tally)
        hour: defaultdict[str, Tally] = defaultdict(Tally)
        # Even an empty page needs a query, to determine its coverage.
        for start in range(0, len(names) or 1, _ROWS_PER_QUERY):
            query = messages.DeploymentsQuery(key=key, names=names[start : start + _ROWS_PER_QUERY])
            for answer in (await self._query(messages.DEPLOYMENTS, query)).values():
                for name, last_minute, last_hour in answer.rows:
                    minute[name].add(Tally.unpack(last_minute))
                    hour[name].add(Tally.unpack(last_hour))
        return minute, hour

    def _deployment_row(
        self, app_id: str, deployment: Deployment, minute: Tally, hour: Tally
    ) -> Json:
        status = self._context.extensions.statuses.deployment(app_id, deployment)
        state, message = _deployment_health(deployment, status, minute, hour)
        return {
            "id": deployment.deployment_id,
            "app": deployment.app_id or None,
            "url": deployment.provider and deployment.provider.url,
            "shared": self._tenant_of(deployment.app_id) not in (None, self._tenant_of(app_id)),
            "weight": deployment.weight,
            "priority": deployment.priority,
            "state": state,
            "message": message,
            "calls": hour.requests,
            "failed": hour.failed,
            "first_token_p50_ms": hour.latency_ms(0.5),
            "first_token_p95_ms": hour.latency_ms(0.95),
        }

    # ---- hosts ----

    async def hosts(self, query: models.HostQuery) -> Json:
        """Return a `HostList`."""
        keys = (self._find_app(query.app),) if query.app else None
        tables = (TallyTable.HOSTS, TallyTable.UNANSWERED)
        busiest = messages.MinuteQuery(tables=tables, tenants=self._tenants, keys=keys)
        await self._load_hosts()
        hosts = self._hosts.hosts
        if query.app:
            # Rules and catalogs can send an app's requests to the hosts of other apps.
            used = hosts.keys() & await self._traffic(busiest)
            visible = self._visible_among((*self._hosts.keys_by_app.get(query.app, ()), *used))
        else:
            visible = self._visible_hosts()
        if query.cluster:
            visible = [key for key in visible if key[0] == query.cluster]
        found = visible
        if query.id:
            found = [key for key in found if key[1] == query.id]
        search = Search.of(query.match)
        if search.text:
            found = [key for key in found if search.matches(self._host_text(key))]
        if query.sort in ("", "state", "-state"):
            found = sorted(
                found,
                key=lambda key: (state_rank(hosts[key]), not self._is_avoided(key)),
                reverse=query.sort == "-state",
            )
        if search.text and not query.sort:
            found = sorted(found, key=lambda key: key[1].casefold() != search.text)
        page = await self._page(found, query, busiest, lambda key: key)
        rows = [self._host_row(key, tally, query.app) for key, tally in page]
        fields = self._page_fields(query, len(found), len(visible))
        return {"hosts": rows, "note": self._hosts_note(), **fields}

    def _hosts_note(self) -> str | None:
        """Return why there may be more hosts than the gateways have listed."""
        if not self._coverage()["complete"]:
            return "Some gateways did not respond, so their hosts may be missing."
        if self._collector.has_just_started():
            return "A gateway has just started, so some hosts may still be reconnecting."
        return None

    async def _load_hosts(self) -> None:
        self._hosts, answered = await self._collector.hosts(self._gateway)
        self._answered = set(answered)

    def _visible_hosts(self) -> Sequence[HostKey]:
        if self._tenants is None:
            return self._hosts.order
        apps = (app for name in self._tenants for app in self._state.find(App, BY_TENANT, name))
        by_app = self._hosts.keys_by_app
        return self._visible_among(key for app in apps for key in by_app.get(app.app_id, ()))

    def _visible_among(self, keys: Iterable[HostKey]) -> Sequence[HostKey]:
        """Return those of the hosts that the caller may see, in the order of the index."""
        visible = {key for key in keys if self._tenants is None or self._serves_caller(key)}
        return sorted(visible, key=itemgetter(1, 0))

    def _serves_caller(self, key: HostKey) -> bool:
        host = self._hosts.hosts.get(key)
        return host is not None and host.is_authenticated and any(map(self._can_see, host.apps))

    def _shown_host(self, key: HostKey) -> HostRow:
        """Return a host without what the caller must not see."""
        host = self._hosts.hosts[key]
        if self._tenants is None:
            return host
        return HostRow(
            host_id=host.host_id,
            gateway=host.gateway,
            state=host.state,
            reason=host.reason,
            since=host.since,
            address=host.address and "",
            version=host.version,
            release=host.release,
            verified=host.verified,
            apps=tuple(filter(self._can_see, host.apps)),
        )

    def _is_avoided(self, key: HostKey) -> bool:
        entries = self._context.extensions.statuses.avoided_at_host(*key)
        return any(self._can_see(entry.app_id) for entry in entries)

    def _host_text(self, key: HostKey) -> str:
        host = self._shown_host(key)
        state = host.condition(is_avoided=self._is_avoided(key))
        names = (*host.apps, *filter(None, map(self._tenant_of, host.apps)))
        return "\n".join((*key, state, host.reason, host.address or "", host.version, *names))

    def _host_row(self, key: HostKey, traffic: Tally, app_id: str | None = None) -> Json:
        """Describe a host. In the list for one of its apps, only that app's avoidance counts."""
        host = self._shown_host(key)
        row = host.as_json(self._context.extensions.statuses)
        row["stats"] = self._stats(traffic)
        if app_id in host.apps:
            row["avoided"] = [item for item in row["avoided"] if item["app_id"] == app_id]
            row["condition"] = host.condition(is_avoided=bool(row["avoided"]))
        row["revocable"] = row["condition"] != "revoked" and self._may_revoke(*key)
        return row if self._tenants is None else row | {"gateway": None, "address": None}

    def _may_revoke(self, cluster: str, host_id: str) -> bool:
        if split_host_id(host_id)[0] != host_id:
            return False  # a container is trusted through its agent
        return self._tenants is None or any(
            token.cluster == cluster
            for token in tokens_of_host(self._state, host_id, self._permissions)
        )

    # ---- recent requests ----

    async def requests(self, query: models.RecentRequestQuery) -> Json:
        """Return a `RecentRequestList`."""
        if query.reason and query.reason not in MESSAGES:
            raise bad_parameter(
                "reason",
                "reason: must be ok, slow, app_error, app_refused or an error reason, "
                "such as no_upstream",
            )
        if query.app:
            self._find_app(query.app)
        if self._tenants is not None:
            await self._load_hosts()
        pasted_id = request_id_in(query.id or query.match)
        request_id = pasted_id or unwrapped(query.id)
        text = "" if pasted_id and not query.id else _searched_text(query.match)
        peer_query = messages.RequestsQuery(
            tenants=self._tenants,
            app_id=query.app,
            host_id=query.host,
            request_id=request_id,
            status=query.status,
            reason=query.reason,
            match=text,
            failed=query.failed,
            limit=query.limit if self._gateway else min(query.limit, _ROWS_PER_QUERY),
        )
        if query.since or query.until:
            since, until = query.bounds()
            in_period = messages.RequestsInPeriodQuery(
                **peer_query.model_dump(), since=max(since, 0.0), until=min(until, 2 * self._now)
            )
            answers = (await self._query(messages.REQUESTS_IN_PERIOD, in_period)).values()
        else:
            answers = (await self._query(messages.REQUESTS, peer_query)).values()
        found = [item for answer in answers for item in answer.with_routes()]
        # The search for one request, and the list of one gateway, show every step.
        if not (query.id or self._gateway):
            found = [item for item in found if not _is_declined_forward(item)]
        found = _fair_share(_without_forwarding_copies(found), query.limit, self._now)
        rows = [self._request_row(item) for item in found]
        # The filter must not reveal the name of a host that the rows hide.
        rows = [row for row in rows if query.host in ("", row["host_id"])]
        sampled = bool(rows) and _is_sampling(found, self._now)
        if text:
            rows.sort(key=lambda row: not is_same_id(text, row["request_id"]))
        coverage = self._coverage(past=bool(request_id))
        note = None
        if request_id and not rows:
            silent = "" if coverage["complete"] else "A gateway that may have it did not respond. "
            note = silent + NOT_KEPT
        return {"coverage": coverage, "sampled": sampled, "requests": rows, "note": note}

    def _request_row(self, request: models.RecentRequest) -> Json:
        row = request.model_dump()
        if self._tenants is None:
            return row
        # A model call may have reached a shared host of the platform.
        host = (_cluster_of(request.gateway), request.host_id or "")
        uses_foreign_hosts = self._context.apps.uses_foreign_hosts(request.app_id or "")
        if uses_foreign_hosts or not self._serves_caller(host):
            row["host_id"] = None
        return row | {"gateway": None}

    # ---- shared ----

    async def _page[T](
        self,
        rows: Sequence[T],
        query: models.AppTrafficQuery | models.HostQuery,
        busiest: messages.MinuteQuery,
        key_of: Callable[[T], Key],
    ) -> list[tuple[T, Tally]]:
        """Sort rows by traffic or ID if the query says so, and return a page with its traffic."""
        traffic: dict[Key, Tally] = {}
        if value_of := _TRAFFIC_COLUMNS.get(query.sort.removeprefix("-")):
            traffic = await self._traffic(busiest)
            sign = -1 if query.sort.startswith("-") else 1

            def rank(row: T) -> float:
                value = value_of(traffic.get(key_of(row), _NO_TRAFFIC))
                return math.inf if value is None else sign * value

            rows = sorted(rows, key=rank)
        elif query.sort in ("-app_id", "-host_id"):
            rows = rows[::-1]
        page = rows[query.offset : query.offset + query.limit]
        if value_of is None or len(traffic) >= messages.MAX_RANKED:
            for start in range(0, len(page), _ROWS_PER_QUERY):
                keys = tuple(map(key_of, page[start : start + _ROWS_PER_QUERY]))
                traffic |= await self._traffic(busiest.restricted_to(keys))
        return [(row, traffic.get(key_of(row), _NO_TRAFFIC)) for row in page]

    def _page_fields(self, query: TableQuery, found: int, total: int) -> Json:
        end = query.offset + query.limit
        cursor = str(end) if end < found else None
        return {"coverage": self._coverage(), "found": found, "total": total, "next_cursor": cursor}

    async def _query[Q: Model, A: TrafficAnswer](
        self, kind: QueryType[Q, A], query: Q
    ) -> Mapping[str, A]:
        (answers,) = await self._query_together(kind, query)
        return answers

    async def _query_together[Q: Model, A: TrafficAnswer](
        self, kind: QueryType[Q, A], *queries: Q
    ) -> Sequence[Mapping[str, A]]:
        """Query the gateways that have answered all earlier queries of this call.

        Figures that a reader compares must come from one call, or one could be seconds older.
        """
        if self._answered is None:
            self._answered = set(
                [self._gateway] if self._gateway else await self._collector.responding()
            )
        if self._gateway in self._answered:
            own = [await self._peers.query_one(self._gateway, kind, query) for query in queries]
            answers = [{} if answer is None else {self._gateway: answer} for answer in own]
        else:
            among = frozenset(self._answered)
            answers = await self._peers.query_cached(
                kind, *queries, among=among, tenants=self._tenants
            )
        self._answered.intersection_update(*answers)
        return answers

    def _minute_query(self, table: TallyTable, *keys: SeriesKey) -> messages.MinuteQuery:
        return messages.MinuteQuery(tables=(table,), tenants=self._tenants, keys=keys)

    async def _traffic(self, query: messages.MinuteQuery) -> dict[Key, Tally]:
        """Return the rows of the last minute, summed over the gateways."""
        return _sum_rows(await self._query(messages.MINUTE, query))

    def _coverage(self, *, past: bool = False) -> Json:
        if self._gateway:
            missing = [] if self._answered else [self._gateway]
            return {"complete": not missing, "missing": missing}
        return self._collector.coverage(self._answered or (), self._tenants, past=past)

    def _stats(self, tally: Tally) -> Json:
        return {
            "requests": tally.requests,
            "failed": tally.failed,
            "rate": round(tally.requests / MINUTE_SECONDS, 3),
            "error_ratio": round(tally.failed / tally.requests, 6) if tally.requests else None,
            "p50_ms": tally.latency_ms(0.5),
            "p95_ms": tally.latency_ms(0.95),
        }


def _sum_rows(answers: Mapping[str, messages.Traffic]) -> dict[Key, Tally]:
    tallies: defaultdict[Key, Tally] = defaultdict(Tally)
    rows = (row for answer in answers.values() for row in answer.rows)
    for key, packed in rows:
        tallies[key].add(Tally.unpack(packed))
    return tallies


def _deployment_health(
    deployment: Deployment, status: Status, minute: Tally, hour: Tally
) -> tuple[str, str]:
    """Return a state and its message. A server can pass its health check but fail its calls."""
    if not status.live:
        return "down", status.message
    if deployment.provider is not None and not hour.requests:
        return "unknown", "No recent calls have tested this URL."
    # An idle minute is no evidence that a server has recovered.
    calls, period = (minute, "minute") if minute.requests else (hour, "hour")
    if calls.failed and (ratio := calls.failed / calls.requests) >= _DEGRADED_RATIO:
        return "degraded", f"{ratio:.0%} of calls failed in the last {period}."
    return status.state.value, status.message


def _searched_text(pasted: str) -> str:
    """Return the text to look for in requests, whose paths are stored only up to `MAX_PATH`."""
    before, slash, path = request_text(pasted).partition("/")
    return before + (slash + path)[:MAX_PATH]


def _is_declined_forward(request: models.RecentRequest) -> bool:
    """Return whether a gateway had no host for a request that another gateway forwarded to it.

    The sender then tries again or elsewhere, so only its record says what the client received.
    """
    has_no_host = request.reason == Reason.NO_UPSTREAM and not request.attempts
    return has_no_host and request.from_cluster is not None


def _without_forwarding_copies(requests: list[models.RecentRequest]) -> list[models.RecentRequest]:
    """Drop a forwarding gateway's record of a request if the serving gateway has the same."""
    served = {
        (request.request_id, request.status, request.from_cluster): request
        for request in requests
        if request.from_cluster is not None
    }
    kept = []
    first_gateway_knew = {}
    for request in requests:
        cluster = _cluster_of(request.gateway)
        copy = served.get((request.request_id, request.status, cluster))
        # A request from a sibling gateway names its own cluster as the sender.
        if copy is None or request.from_cluster == cluster:
            kept.append(request)
        else:  # only the gateway that ran the rules may know the user and the route
            known = request.model_dump(include={"caller", "route", "upstream"}, exclude_none=True)
            first_gateway_knew[id(copy)] = known
    return [
        item.model_copy(update=added) if (added := first_gateway_knew.get(id(item))) else item
        for item in kept
    ]


def _age(request: models.ReportedRequest, now: float) -> float:
    """Return the seconds since a request ended."""
    return now - datetime.fromisoformat(request.time).timestamp() - request.duration_seconds


def _is_sampling(requests: list[models.RecentRequest], now: float) -> bool:
    """Return whether a list leaves out requests because of the current load."""
    fresh = [request for request in requests if _age(request, now) <= FRESH_SECONDS]
    return len(fresh) >= _ROWS_PER_QUERY or any(request.sampled for request in fresh)


def _fair_share(
    requests: list[models.RecentRequest], limit: int, now: float
) -> list[models.RecentRequest]:
    """Return the `limit` requests that `list_priority` prefers, newest first."""
    newest = sorted(requests, key=lambda request: request.time, reverse=True)
    newer: Counter[tuple[str | None, str]] = Counter()
    priorities = []
    for index, request in enumerate(newest):
        queue = request.app_id, request.reason
        priorities.append((list_priority(request.reason, _age(request, now), newer[queue]), index))
        newer[queue] += 1
    chosen = sorted(index for _, index in sorted(priorities)[:limit])
    return [newest[index] for index in chosen]


def _point(tally: Tally | None, seconds: float) -> Mapping[str, float | None]:
    if tally is None:
        return dict.fromkeys(("rate", "error_rate", "p50_ms", "p95_ms"))
    return {
        "rate": round(tally.requests / seconds, 5),
        "error_rate": round(tally.failed / seconds, 5),
        "p50_ms": tally.latency_ms(0.5),
        "p95_ms": tally.latency_ms(0.95),
    }


def _series_key(app: AppEntry) -> SeriesKey:
    return app.tenant or DEFAULT_TENANT, app.app_id


def _cluster_of(gateway: str | None) -> str:
    return (gateway or "").partition("/")[0]
