"""`smartgw debug import ingress`: reports which Ingresses the controller would serve."""

import argparse
import json
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from smartgw.client.errors import CommandError
from smartgw.client.output import print_result
from smartgw.client.parser import JSON, Command, argument

EXAMPLES = """\
Reads Ingresses of any class and changes nothing. Services and Secrets that are not in the files are
assumed to exist. The exit code is 1 if an Ingress would be rejected.

examples:
  kubectl get ingress -A -o yaml | smartgw debug import ingress -
  kubectl get ingress,service,secret -A -o json | smartgw debug import ingress -
  smartgw debug import ingress shop.yaml secrets.yaml --json
"""


def run(args: argparse.Namespace) -> int:
    # Imported lazily, because the translator loads the rules engine.
    from smartgw.kubernetes.ingress_report import report
    from smartgw.kubernetes.objects import KINDS, Objects, parse

    manifests = []
    for name in args.files:
        for item in _items(_documents(name)):
            if item.get("kind") in ("Ingress", "Service", "Secret"):
                kind = item["kind"]
                try:
                    manifests.append(parse(kind, _with_text_metadata(item)).manifest)
                except (AttributeError, KeyError, TypeError, ValueError):
                    version = KINDS[kind].api_version
                    message = f"{name}: has an object that is not a valid {version} {kind}"
                    raise CommandError(message) from None
    results = report(Objects.of(manifests), classes=args.ingress_class)
    if not results:
        raise CommandError("found no Ingress; export them with: kubectl get ingress -A -o yaml")
    rejected = any(result["result"] == "rejected" for result in results)
    return print_result(args, {"ingresses": results}, _lines(results), failed=rejected)


def _documents(name: str) -> list[Any]:
    try:
        text = sys.stdin.read() if name == "-" else Path(name).read_text(encoding="utf-8")
    except (OSError, UnicodeError) as error:
        raise CommandError(f"cannot read {name}: {error}") from None
    try:
        return [json.loads(text)]
    except ValueError:
        return _yaml_documents(name, text)


def _yaml_documents(name: str, text: str) -> list[Any]:
    try:
        import yaml  # An optional dependency.
    except ImportError:
        message = "reading YAML requires the `kubernetes` extra; install it, or use kubectl -o json"
        raise CommandError(message) from None
    try:
        return list(yaml.safe_load_all(text))
    except (yaml.YAMLError, ValueError) as error:
        # PyYAML's message quotes the file, which may contain Secrets.
        mark = getattr(error, "problem_mark", None)
        where = name if mark is None else f"{name}:{mark.line + 1}"
        raise CommandError(f"{where}: not valid YAML; render Helm templates first") from None


def _items(documents: list[Any]) -> Iterator[dict[str, Any]]:
    """Yield the objects in documents, which may be lists of objects."""
    for document in documents:
        if not isinstance(document, dict):
            continue
        if isinstance(document.get("items"), list):
            # The items of a typed list, such as an IngressList, may omit their kind.
            kind = str(document.get("kind")).removesuffix("List")
            yield from ({"kind": kind, **item} for item in _items(document["items"]))
        else:
            yield document


def _with_text_metadata(item: dict[str, Any]) -> dict[str, Any]:
    """Convert the values that YAML reads as numbers, booleans or timestamps back to text."""
    metadata = item["metadata"]
    annotations = metadata.get("annotations") or {}
    converted = {
        "name": str(metadata["name"]),
        "namespace": str(metadata.get("namespace") or ""),
        "creationTimestamp": str(metadata.get("creationTimestamp") or "").replace(" ", "T"),
        "annotations": {
            str(key): "" if value is None else str(value) for key, value in annotations.items()
        },
    }
    return item | {"metadata": converted}


def _lines(results: list[dict[str, Any]]) -> Iterator[str]:
    labels = {"served": "served", "warning": "served with warnings", "rejected": "rejected"}
    for result in results:
        reason = f" ({result['reason']})" if result["reason"] else ""
        yield f"{result['namespace']}/{result['name']}: {labels[result['result']]}{reason}"
        for problem in result["problems"]:
            yield f"  {problem['result']:<8}  {problem['message']}"
        for key, outcome in result["annotations"].items():
            if outcome == "served":
                yield f"  {outcome:<8}  {key}"
    counts = Counter(result["result"] for result in results)
    yield ""
    yield ", ".join(f"{counts[result]} {label}" for result, label in labels.items())


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("format", choices=("ingress",), help="type of resource to import"),
        argument("files", nargs="+", metavar="FILE", help="YAML or JSON, or - for standard input"),
        argument(
            "--ingress-class",
            metavar="NAME",
            action="append",
            default=[],
            help="existing IngressClass to serve (repeatable; default: all in the files)",
        ),
        JSON,
    ),
    run=run,
)
