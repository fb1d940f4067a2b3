"""`smartgw models`: manages the models in catalogs and their deployments."""

import argparse
import json
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any

from smartgw.base.merge_patch import merge_patch
from smartgw.client.client import OMITTED, ApiClient, action, connect, segment
from smartgw.client.edits import (
    Option,
    changed_fields,
    edited_list,
    option_arguments,
    or_unset,
    remove_option,
)
from smartgw.client.errors import CommandError
from smartgw.client.names import already_exists, existing_names
from smartgw.client.output import field_lines, listing, print_result, table
from smartgw.client.parser import Command, argument, argument_type
from smartgw.client.resource import Fields
from smartgw.client.suggest import did_you_mean
from smartgw.client.traffic import milliseconds, warn_about_coverage
from smartgw.features.apps.cli.options import BUDGET, CALLERS
from smartgw.features.usage.cli.budgets import budget_lines
from smartgw.routing.model_catalog import ANY_MODEL, ERROR_STATUSES, MAX_WEIGHT
from smartgw_hosts.protocol.ids import check_id
from smartgw_hosts.shell import shell

if TYPE_CHECKING:
    from smartgw.client.api_types import (
        AppResource,
        BalanceList,
        CatalogSpec,
        DeploymentSpec,
        ModelTraffic,
    )

EXAMPLES = """\
A catalog is an app that has models instead of hosts. A client names a model, and the call goes to
one of that model's deployments. A deployment has an ID, and either an app or a provider's URL.
`create` also creates the catalog if necessary, which requires API keys unless you pass --callers.
`set` adds deployments or changes those with the same ID, and keeps the others.

Append options to a deployment with commas: `priority` (lower numbers are tried first, default 0),
`model` (the name that its servers expect), and other `llm` settings such as `output`, `cap`,
`weights.output` or `price.input`. A call falls back to the next host or deployment when a server
is unreachable or responds with 429, 503 or 529.

A URL also takes `secret`, the name under which `smartgw secrets create` stored the provider's key.
The key is sent as a bearer token, unless you add an option such as `header=x-api-key`.

The --llm-* options apply to the whole app. Without a model, `set` also changes them for an LLM app
that has its own hosts.

examples:
  smartgw models create acme llama-3 stable=llama --budget day=1000000
  smartgw models set acme llama-3 stable=llama:90 canary=llama-next:10
  smartgw models set acme llama-3 spare=https://ai.example/v1,secret=ai,priority=1
  smartgw models set acme llama-3 --remove-deployments canary
  smartgw models set acme llama-3 --fallback-on 500,502
  smartgw models set acme llama-3 --default yes
  smartgw models set acme llama-3 --price input=0.15 output=0.60
  smartgw models set chat --llm-output 1024 --llm-weights output=4
  smartgw models delete acme llama-3
"""

_DEPLOYMENT_FIELDS = ("secret", "header", "priority")
_OPTION = re.compile(r",([a-z_.]+)=")


def _check_names(api: ApiClient, args: argparse.Namespace, app: Fields) -> None:
    """Raise CommandError if the action does not fit the catalog and the model that it names."""
    models = (app.get("catalog") or {}).get("models", {})
    hint = "To add a model, use `smartgw models create`."
    if args.action == "create":
        if args.model in models:
            raise already_exists("model", args.model)
        _check_protocol(args, app)  # a catalog would take the traffic away from the app's hosts
    elif not app:
        # With deployments, `set` defines a whole catalog, unless its name looks like a typo.
        advice = did_you_mean(args.app, existing_names(api, "app"))
        if advice or not vars(args).get("deployments"):
            raise CommandError(f"catalog {args.app} not found{advice or '.'} {hint}")
    elif args.model not in models:
        advice = did_you_mean(args.model, models) or "."
        raise CommandError(f"{args.app} has no model {args.model}{advice} {hint}")


def _check_protocol(args: argparse.Namespace, app: Fields) -> None:
    if app and app["protocol"] != "llm":
        raise CommandError(
            f"{args.app} is not an LLM app; use another name, or convert it: "
            f"{shell(t'smartgw apps set {args.app} --protocol llm')}"
        )


def _edited_deployments(args: argparse.Namespace, old: Sequence[Fields]) -> list[Fields]:
    """Return a model's deployments, merged by ID. Raises CommandError."""
    by_id = {deployment["id"]: deployment for deployment in old}
    kept = edited_list("deployments", by_id, removed=vars(args).get("remove_deployments"))
    for given in (deployment for deployment in args.deployments if deployment["id"] in kept):
        before = by_id[given["id"]]
        if (before.get("app") or before["url"]) != (given.get("app") or given["url"].rstrip("/")):
            # One provider's key must never follow the deployment to another.
            before = merge_patch(before, dict.fromkeys(("app", "url", "secret", "header")))
        by_id[given["id"]] = merge_patch(before, given)
    added = [deployment for deployment in args.deployments if deployment["id"] not in kept]
    if not (kept or added):
        raise CommandError(f"model {args.model} needs a deployment; add ID=APP or ID=URL")
    return [*(by_id[name] for name in kept), *added]


def _changes(api: ApiClient, args: argparse.Namespace, app: Fields) -> dict[str, Any]:
    """Return the fields of the app that `create`, `set` or `delete` changes."""
    _check_names(api, args, app)
    catalog = deepcopy(app.get("catalog")) or {"models": {}, "default": None}
    models, fallback_on = catalog["models"], catalog.setdefault("fallback_on", {})
    if catalog["default"] == args.model and (args.action == "delete" or args.default == "no"):
        catalog["default"] = None
    if args.action == "delete":
        fallback_on.pop(args.model, None)
        del models[args.model]
        return {"catalog": catalog}
    models[args.model] = _edited_deployments(args, models.get(args.model, ()))
    if args.fallback_on is not None:
        fallback_on[args.model] = args.fallback_on
    if args.default == "yes":
        catalog["default"] = args.model
    changes = changed_fields((CALLERS, BUDGET, *LLM_OPTIONS), args, app)
    if not app.get("catalog"):
        changes.setdefault("callers", OMITTED)  # the default for a new catalog applies
    if args.price is not None:
        llm = changes.get("llm", app.get("llm"))
        changes["llm"] = merge_patch(llm, {"prices": {args.model: dict(args.price)}})
    return changes | {"catalog": catalog, "protocol": "llm"}


def _write(args: argparse.Namespace) -> int:
    api = connect(args)
    path = f"/api/v3/apps/{segment(args.app)}"
    query = "?force=true" if getattr(args, "force", False) else ""
    if args.model is None:
        response = api.update(path, partial(_app_changes, args), query=query, name=args.app)
        return print_result(args, api.result(response), response.changes)
    response = api.update(path, partial(_changes, api, args), create=True, query=query)
    app: AppResource = api.result(response)
    text = "was removed from" if args.action == "delete" else "is in"
    names = ", ".join(app["served"]) or "no hostname"
    lines = [f'Model "{args.model}" {text} catalog "{args.app}" ({names}).']
    if args.action != "delete":
        lines += response.changes
    return print_result(args, app["catalog"], lines)


def _app_changes(args: argparse.Namespace, app: Fields) -> Fields:
    """Return the fields that `set` changes if it is given no model."""
    if args.price or args.default or args.remove_deployments or args.fallback_on is not None:
        args.usage_error("--price, --default, --fallback-on and --remove-deployments need a MODEL")
    _check_protocol(args, app)
    return changed_fields((CALLERS, BUDGET, *LLM_OPTIONS), args, app)


def _list(args: argparse.Namespace) -> int:
    apps: list[AppResource] = connect(args).list_all("/api/v3/apps", "apps")["apps"]
    found = {app["app_id"]: app["catalog"] for app in apps if app["catalog"]}
    return print_result(args, {"catalogs": found}, _table(found))


def _show(args: argparse.Namespace) -> int:
    api = connect(args)
    app = api.get("/api/v3/apps/{app_id}", app_id=args.app, name=args.app)
    pages = list(api.pages("/api/v3/traffic/apps/{app_id}/models", app_id=args.app))
    warn_about_coverage("models", pages[-1]["coverage"])
    models = [model for page in pages for model in page["models"]]
    settings = {"hostnames": app["served"], "budget": app["budget"], **(app["llm"] or {})}
    lines = [
        *_table({args.app: app["catalog"]} if app["catalog"] else {}),
        "",
        *field_lines(settings),
        *_traffic_lines(models),
    ]
    # A token that is limited to apps cannot read budgets, and the usage ledger may be down.
    response = api.request("GET", f"/api/v3/budgets?app={segment(args.app)}")
    report: BalanceList | None = None if response.status in (403, 503) else api.result(response)
    lines.append("")
    if report is None:
        lines.append("Remaining budgets are unavailable. For the reason, run: smartgw budgets list")
    else:
        lines += budget_lines(report)
    facts = {"models": models, "budgets": report and report["budgets"]}
    return print_result(args, {**app, **facts}, lines)


def _traffic_lines(models: Sequence[ModelTraffic]) -> Iterator[str]:
    rows = [
        (
            model["name"],
            deployment["id"],
            f"{deployment['calls']:,}",
            f"{deployment['failed']:,}",
            milliseconds(deployment["first_token_p50_ms"]),
            milliseconds(deployment["first_token_p95_ms"]),
            "live"
            if deployment["state"] == "live"
            else "{state}: {message}".format_map(deployment),
        )
        for model in models
        for deployment in model["deployments"]
    ]
    if rows:
        yield ""
        yield "Calls and time to first token in the last hour:"
        headings = ("MODEL", "DEPLOYMENT", "CALLS", "FAILED", "MEDIAN", "P95", "HEALTH")
        yield from table([headings, *rows])


def _table(catalogs: Mapping[str, CatalogSpec]) -> Iterator[str]:
    rows = []
    for app_id, catalog in catalogs.items():
        for model, deployments in catalog["models"].items():
            formatted = [_format_deployment(entry) for entry in deployments]
            if statuses := catalog.get("fallback_on", {}).get(model):
                formatted.append(f"also falls back on {' and '.join(map(str, statuses))}")
            default = " (default)" if model == catalog["default"] else ""
            rows.append((app_id, model + default, ", ".join(formatted) or "-"))
    empty_message = "No models. To create one, run: smartgw models create CATALOG MODEL ID=APP"
    return listing(("CATALOG", "MODEL", "DEPLOYMENTS"), rows, empty_message)


def _format_deployment(deployment: DeploymentSpec) -> str:
    """Format a deployment in the syntax that `set` accepts."""
    options = {name: deployment.get(name) or None for name in _DEPLOYMENT_FIELDS}
    llm: Fields = deployment.get("llm", {})
    for name, value in llm.items():
        if name == "prices" and list(value) == [ANY_MODEL]:
            options |= {f"price.{kind}": amount for kind, amount in value[ANY_MODEL].items()}
        elif isinstance(value, Mapping):
            options |= {f"{name}.{key}": nested_value for key, nested_value in value.items()}
        else:
            options[name] = value
    formatted = "".join(f",{name}={value}" for name, value in options.items() if value is not None)
    target = deployment.get("app") or f"{deployment['url']}/"
    return f"{deployment['id']}={target}:{deployment['weight']}{formatted}"


def _parse_deployment(text: str) -> dict[str, Any]:
    """Parse `ID=APP|URL[:WEIGHT][,OPTION=VALUE...]`. The gateway validates the options."""
    target, *options = _OPTION.split(text)
    deployment = _parse_target(target)
    for name, value in zip(options[::2], options[1::2], strict=True):
        parsed = value if name in ("model", "secret") else _option_value(value)
        if name in _DEPLOYMENT_FIELDS:
            deployment[name] = parsed
            continue
        group, dot, key = name.partition(".")
        llm = deployment.setdefault("llm", {})
        if not dot:
            llm[name] = parsed
        elif isinstance(llm.setdefault(group, {}), dict):
            llm[group][key] = parsed
        else:
            raise ValueError(f"{text!r} sets both {group} and {name}")
    if "price" in deployment.get("llm", {}):
        # A deployment serves a single model, so its price needs no model name.
        deployment["llm"]["prices"] = {ANY_MODEL: deployment["llm"].pop("price")}
    return deployment


def _option_value(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError:
        return text


def _parse_statuses(text: str) -> list[int]:
    words = [] if text == "none" else text.split(",")
    if not {*words} <= {str(status) for status in ERROR_STATUSES}:
        raise ValueError(f"{text!r} must be 500, 502, 500,502 or none")
    return sorted({int(word) for word in words})


def _parse_target(text: str) -> dict[str, Any]:
    deployment_id, equals, target = text.partition("=")
    if not equals:
        raise ValueError(f"{text!r} is not ID=APP, ID=APP:WEIGHT or ID=URL, such as gpu=qwen-gpu")
    check_id("deployment", deployment_id)
    kind = "url" if "://" in target else "app"
    name, colon, weight = target.rpartition(":")
    is_port = kind == "url" and "/" not in name.partition("://")[2]
    if (
        colon
        and not is_port
        and weight.isascii()
        and weight.isdigit()
        and int(weight) <= MAX_WEIGHT
    ):
        return {"id": deployment_id, kind: name, "weight": int(weight)}
    if colon and kind == "app" and re.match(r"\d+\D", weight):
        raise ValueError(
            f"the weight {weight!r} must be a whole number; if it is part of the app's ID, add :1"
        )
    return {"id": deployment_id, kind: target}


def _number(text: str) -> int | float:
    with suppress(ValueError):
        if math.isfinite(value := float(text)):
            return int(value) if value.is_integer() else value
    raise ValueError(f"{text!r} is not a number")


def _named_number(text: str) -> tuple[str, int | float]:
    name, equals, value = text.rpartition("=")
    if not equals:
        raise ValueError(f"{text!r} is not NAME=NUMBER")
    return name, _number(value)


def _prices(amounts: Sequence[tuple[str, float]]) -> dict[str, dict[str, float]]:
    """Build `llm.prices` from (MODEL:KIND, amount) pairs. Raises CommandError."""
    prices: dict[str, dict[str, float]] = {}
    for name, amount in amounts:
        model, _, kind = name.rpartition(":")
        if not model:
            raise CommandError(f"{name!r} does not specify a model; use MODEL:{kind}=AMOUNT")
        prices.setdefault(model, {})[kind] = amount
    return prices


def _llm_value(name: str, metavar: str, text: str, parse: Callable[[str], object] = str) -> Option:
    return Option(f"llm.{name}", metavar, f'{text}, or "default"', or_unset(parse))


def _llm_pairs(
    name: str, metavar: str, text: str, convert: Callable[[Any], object] = dict
) -> Option:
    return Option(f"llm.{name}", metavar, text, _named_number, convert=convert, nargs="+")


LLM_OPTIONS = (
    _llm_value("output", "TOKENS", "output token limit for calls that do not set one", _number),
    _llm_value("cap", "FIELD", "field for the output limit: max_tokens or max_completion_tokens"),
    _llm_value("bytes_per_token", "N", "bytes per token, for estimating prompt size", _number),
    _llm_pairs("weights", "KIND=UNITS", "budget units per input, cached and output token"),
    _llm_value("interrupted", "COST", "cost of an interrupted stream: reservation or estimate"),
    _llm_value("model", "NAME", "model name to send to the hosts instead of the client's"),
    _llm_pairs(
        "paths",
        "OPERATION=UNITS",
        "additional operations with a fixed cost, such as 'POST /v1/audio/speech=500'",
    ),
    Option(
        "llm.tools",
        "TOOL",
        "tools of the provider that callers with a budget or a model limit may use, such as "
        "code_execution",
        nargs="+",
    ),
    _llm_pairs(
        "prices",
        "MODEL:KIND=AMOUNT",
        "prices per million tokens, such as llama:input=0.15 llama:output=0.6",
        _prices,
    ),
)
_APP = argument("app", metavar="CATALOG", help="app ID of the catalog")
_MODEL = argument("model", metavar="MODEL", help="model name that clients use")
_MODEL_OPTIONS = (
    argument(
        "deployments",
        nargs="*",
        default=[],
        metavar="ID=APP:WEIGHT",
        type=argument_type(_parse_deployment),
        help="deployment ID, the app or URL that serves it, and its traffic weight (default: 1), "
        "optionally followed by options such as ,priority=1 or ,model=NAME",
    ),
    argument(
        "--fallback-on",
        metavar="STATUSES",
        type=argument_type(_parse_statuses),
        help="also fall back on 500, 502 or 500,502 even though the call may have run, or `none`",
    ),
    argument("--default", choices=("yes", "no"), help="use this model for calls that name none"),
    argument(
        "--price",
        nargs="+",
        action="extend",
        metavar="KIND=AMOUNT",
        type=argument_type(_named_number),
        help="price per million tokens of each kind: input, cached, cache_write and output; "
        "see also --remove-llm-prices",
    ),
    argument("--force", action="store_true", help="let anyone spend a provider's key"),
)

COMMAND = Command(
    epilog=EXAMPLES,
    run=_write,
    actions={
        "list": action("list the models in all catalogs", run=_list),
        "show": action("show a catalog's settings, health and remaining budgets", _APP, run=_show),
        "create": action(
            "add a model to a catalog",
            _APP,
            _MODEL,
            *_MODEL_OPTIONS,
            *option_arguments((CALLERS, BUDGET, *LLM_OPTIONS), edits=False),
        ),
        "set": action(
            "change a model, or an app's LLM settings",
            _APP,
            argument("model", metavar="MODEL", nargs="?", help="model name that clients use"),
            *_MODEL_OPTIONS,
            remove_option("--deployments", "deployments", "remove these deployments", metavar="ID"),
            *option_arguments((CALLERS, BUDGET, *LLM_OPTIONS)),
        ),
        "delete": action("delete a model from a catalog", _APP, _MODEL),
    },
)
