"""`smartgw models`: the models of catalogues, and their deployments (contract 13.14, 12.4)."""

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from smartgw.cli import CommandError
from smartgw.cli.apps import change
from smartgw.cli.endpoint import GATEWAY, WHERE, ApiEndpoint, action, done, endpoints, listed
from smartgw.cli.layout import listing, tell
from smartgw.cli.parser import argument, checked
from smartgw.models.catalogue import MAX_WEIGHT
from smartgw_hosts.protocol.ids import check_id

HELP = "serve models by name: list, add and remove them"
EXAMPLES = f"""\
A catalogue is an app that has models instead of hosts. Its clients name a model, and one of the
model's deployments gets the call. A deployment is an id and the app whose hosts serve it. `set`
makes the catalogue if there is none. What is changed is in force within two seconds.

{WHERE}
examples:
  smartgw models
  smartgw models set acme llama-3 stable=llama
  smartgw models set acme llama-3 stable=llama:90 canary=llama-next:10
  smartgw models set acme llama-3 --default yes
  smartgw models remove acme llama-3
"""
ARGUMENTS = GATEWAY
_SHARED_CACHE = (
    "Note: tenants that share a host also share its prompt cache, unless the engine supports\n"
    "cache_salt. vLLM does; llama.cpp, Ollama and providers do not (see docs/models.md)."
)


def run(args: argparse.Namespace) -> int:
    gateways = endpoints(args)
    if args.action == "list":
        return _list(gateways, args)

    def changed(app: Mapping[str, Any]) -> dict[str, Any]:
        catalogue = dict(app.get("catalogue") or {"models": {}, "default": None})
        models = catalogue["models"] = dict(catalogue["models"])
        if args.action == "remove":
            if models.pop(args.model, None) is None:
                raise CommandError(f"{args.app} has no model {args.model}; smartgw models")
            if catalogue["default"] == args.model:
                catalogue["default"] = None
            return {"catalogue": catalogue}
        if args.deployments or args.model not in models:
            models[args.model] = args.deployments
        if args.default is not None:
            catalogue["default"] = args.model if args.default == "yes" else None
        return {"catalogue": catalogue, "protocol": "llm"}

    app = done(change(gateways, args.app, changed), (200, 201))
    found = app["catalogue"]["models"].get(args.model)
    text = "is removed from" if found is None else "is a model of"
    names = ", ".join(app["served"]) or "no hostname"
    lines = [f"{args.model} {text} {args.app}, served as {names}"]
    if found:
        lines.append(_SHARED_CACHE)
    tell(app["catalogue"], lines, as_json=args.json)
    return 0


def _list(gateways: Sequence[ApiEndpoint], args: argparse.Namespace) -> int:
    apps = listed(gateways, "/api/v3/apps", "apps")["apps"]
    found = {app["app_id"]: app["catalogue"] for app in apps if app.get("catalogue")}
    tell({"catalogues": found}, _table(found), as_json=args.json)
    return 0


def _table(catalogues: Mapping[str, Any]) -> Iterator[str]:
    rows = []
    for app_id, catalogue in catalogues.items():
        for model, deployments in catalogue["models"].items():
            shown = [f"{one['id']}={one['app']}:{one['weight']}" for one in deployments]
            default = " (default)" if model == catalogue["default"] else ""
            rows.append((app_id, model + default, ", ".join(shown) or "-"))
    none = "no app is a catalogue; smartgw models set APP MODEL ID=APP"
    return listing(("CATALOGUE", "MODEL", "DEPLOYMENTS"), rows, none)


def _deployment(text: str) -> dict[str, Any]:
    deployment_id, equals, app = text.partition("=")
    if not equals:
        raise ValueError(f"{text!r} is not ID=APP or ID=APP:WEIGHT")
    check_id("deployment", deployment_id)
    name, colon, weight = app.rpartition(":")
    if colon and weight.isascii() and weight.isdigit() and int(weight) <= MAX_WEIGHT:
        return {"id": deployment_id, "app": name, "weight": int(weight)}
    return {"id": deployment_id, "app": app, "weight": 1}


_APP = argument("app", metavar="CATALOGUE", help="the app id of the catalogue")
_MODEL = argument("model", metavar="MODEL", help="the model's name, as clients write it")
ACTIONS = {
    "list": action("the models of all catalogues"),
    "set": action(
        "add a model, or change it",
        _APP,
        _MODEL,
        argument(
            "deployments",
            nargs="*",
            metavar="ID=APP:WEIGHT",
            type=checked(_deployment),
            help="whose hosts serve it, and their share of the calls (default: 1)",
        ),
        argument("--default", choices=("yes", "no"), help="whether calls without a model get it"),
    ),
    "remove": action("forget a model", _APP, _MODEL),
}
