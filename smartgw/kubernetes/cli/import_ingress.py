"""`smartgw debug import ingress`: checks a migration to the controller, and prints chart values."""

import argparse
import json
from collections import Counter
from collections.abc import Iterator
from typing import Any

from smartgw.client.errors import CommandError
from smartgw.client.files import read_file
from smartgw.client.output import print_result
from smartgw.client.parser import JSON, Command, argument
lazy from smartgw.kubernetes.importer.items import read_items
lazy from smartgw.kubernetes.importer.report import report

EXAMPLES = """\
Reads Ingresses and Gateway API objects of any class, the ingress-nginx controllers and other
vendors' policies, and changes nothing. Services and Secrets that are not in the files are assumed
to exist. The exit code is 1 if an object would be rejected or would lose a guard.

examples:
  kubectl get ing,ingressclass,deploy,ds,svc,ep,cm -A -o json | smartgw debug import ingress -
  smartgw debug import ingress ingress-nginx.yaml shop.yaml --json
"""
_YAML_HINT = "check its quotes, and use ordinary spaces instead of tabs or non-breaking ones"
_MAX_EXPORT_BYTES = 512 << 20
_MAX_ALIASED_CHARACTERS = 4 << 20


def run(args: argparse.Namespace) -> int:
    result = report(item for name in args.files for item in read_items(_documents(name)))
    objects = result["objects"]
    if not objects:
        raise CommandError("found no Ingress or route; export them with kubectl get -A -o yaml")
    rejected = any(each["result"] == "rejected" for each in objects)
    code = print_result(args, result, _lines(objects), failed=rejected)
    if not args.json:
        if result["differences"]:
            print("\nDifferences from ingress-nginx for all Ingresses:")
            print("\n".join(f"  {difference}" for difference in result["differences"]))
        print(f"\n# Values for the Helm chart\n{_values_text(result['values'])}")
    return code


def _values_text(values: dict[str, Any]) -> str:
    text = json.dumps(values, indent=2)
    try:
        import yaml  # An optional dependency.
    except ImportError:
        return text  # Helm reads JSON too.
    # The copy shares no values, for which PyYAML would write aliases.
    return str(yaml.safe_dump(json.loads(text), sort_keys=False)).rstrip()


def _documents(name: str) -> list[Any]:
    text = read_file(name, _MAX_EXPORT_BYTES)
    try:
        return [json.loads(text)]
    except ValueError, RecursionError:
        return _yaml_documents(name, text)


def _yaml_documents(name: str, text: str) -> list[Any]:
    try:
        import yaml  # An optional dependency.
    except ImportError:
        message = "reading YAML requires the `kubernetes` extra; install it, or use kubectl -o json"
        raise CommandError(message) from None

    max_size = 2 * len(text) + _MAX_ALIASED_CHARACTERS

    # libyaml's parser accepts tabs between tokens, as kubectl does.
    class Loader(yaml.composer.Composer, yaml.CSafeLoader):  # type: ignore[misc]
        """Ignores unknown tags, and lets an anchor be defined again, as kubectl does."""

        def __init__(self, text: str) -> None:
            yaml.CSafeLoader.__init__(self, text)
            yaml.composer.Composer.__init__(self)
            self.expanded_size = 0
            self.anchor_sizes: dict[str, int] = {}

        def compose_node(self, parent: Any, index: Any) -> Any:
            event, start = self.peek_event(), self.expanded_size
            if isinstance(event, yaml.AliasEvent):
                node = super().compose_node(parent, index)
                # An anchor without a size is still open, so it would contain itself.
                self.expanded_size += self.anchor_sizes.get(event.anchor, max_size)
                if self.expanded_size > max_size:
                    where = f"{name}:{event.start_mark.line + 1}"
                    raise CommandError(f"{where}: aliases expand to too much text; use fewer")
                return node
            self.anchors.pop(event.anchor, None)
            self.anchor_sizes.pop(event.anchor, None)
            node = super().compose_node(parent, index)
            self.expanded_size += 1 + len(getattr(event, "value", ""))
            if event.anchor is not None:
                self.anchor_sizes[event.anchor] = self.expanded_size - start
            return node

    Loader.add_multi_constructor("", _untagged)
    try:
        return list(yaml.load_all(text, Loader))
    except CommandError:
        raise
    except Exception as error:  # PyYAML's constructors raise many kinds of errors.
        # PyYAML's message quotes the file, which may contain Secrets.
        mark = getattr(error, "problem_mark", None)
        where = name if mark is None else f"{name}:{mark.line + 1}"
        fix = "render Helm templates first" if "{{" in text else _YAML_HINT
        raise CommandError(f"{where}: not valid YAML; {fix}") from None


def _untagged(loader: Any, _tag: str, node: Any) -> Any:
    return getattr(loader, f"construct_{node.id}")(node)


def _problem_lines(problems: list[dict[str, str]]) -> Iterator[str]:
    """Yield one line for each distinct message, with all the annotations that it applies to.

    Otherwise, a dozen harmless warnings would hide the one that matters.
    """
    names_by_message: dict[tuple[str, str, bool], list[str]] = {}
    for problem in problems:
        name, separator, explanation = problem["message"].partition(": ")
        has_name = bool(separator) and " " not in name
        text = explanation if has_name else problem["message"]
        names_by_message.setdefault((problem["result"], text, has_name), []).append(name)
    for (result, text, has_name), names in names_by_message.items():
        prefix = f"{', '.join(names)}: " if has_name else ""
        yield f"  {result:<8}  {prefix}{text}"


def _lines(results: list[dict[str, Any]]) -> Iterator[str]:
    labels = {"served": "served", "warning": "served with warnings", "rejected": "rejected"}
    for result in results:
        reason = f" ({result['reason']})" if result["reason"] else ""
        name = f"{result['namespace']}/{result['name']}".removeprefix("/")
        yield f"{result['kind']} {name}: {labels[result['result']]}{reason}"
        yield from _problem_lines(result["problems"])
    counts = Counter(result["result"] for result in results)
    yield ""
    yield ", ".join(f"{counts[result]} {label}" for result, label in labels.items())


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument("format", choices=("ingress",), help="type of resource to import"),
        argument("files", nargs="+", metavar="FILE", help="YAML or JSON, or - for standard input"),
        JSON,
    ),
    run=run,
)
