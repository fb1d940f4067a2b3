"""Reports what the controller would do with Ingresses from files."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any

from smartgw.kubernetes.annotations import PREFIX
from smartgw.kubernetes.compiler import compile_site
from smartgw.kubernetes.ingress import SEPARATOR, translate_ingresses
from smartgw.kubernetes.ingress_classes import CHART_CLASS, class_of
from smartgw.kubernetes.model import Policy, Source, Verdict
from smartgw.kubernetes.objects import Manifest, Objects


def report(objects: Objects, *, classes: Collection[str] = ()) -> list[dict[str, Any]]:
    """Return the result for each Ingress.

    Services and Secrets that are not in `objects` are assumed to exist.

    Args:
        classes: the classes to serve besides the chart's, or empty for all.
    """
    if classes:
        names = {None, CHART_CLASS, *classes}
        chosen = {key: each for key, each in objects.ingresses.items() if class_of(each) in names}
        objects = replace(objects, ingresses=chosen)
    policy = Policy()
    translation = translate_ingresses(objects, policy, offline=True)
    problems = defaultdict[Source, list[Verdict]](list)
    for verdict in translation.verdicts:
        if not verdict.ok:
            problems[verdict.source].append(verdict)
    for site in translation.sites:
        for source, verdict in compile_site(site, policy).failures.items():
            problems[source].append(verdict)
    ingresses = [objects.ingresses[key] for key in sorted(objects.ingresses)]
    return [_result(ingress, problems[ingress.source]) for ingress in ingresses]


def _result(ingress: Manifest, verdicts: list[Verdict]) -> dict[str, Any]:
    annotations = {key: "served" for key in sorted(ingress.annotations) if key.startswith(PREFIX)}
    problems = sorted(_problems(verdicts), key=lambda problem: problem["result"] != "rejected")
    for problem in reversed(problems):
        key = problem["message"].partition(": ")[0]
        if key in ingress.annotations or key.startswith(PREFIX):
            annotations[key] = problem["result"]
    reason = next((verdict.reason for verdict in verdicts if verdict.type == "Accepted"), None)
    return {
        "namespace": ingress.source.namespace,
        "name": ingress.source.name,
        "result": problems[0]["result"] if problems else "served",
        "reason": reason,
        "annotations": annotations,
        "problems": problems,
    }


def _problems(verdicts: list[Verdict]) -> Iterator[dict[str, str]]:
    for verdict in verdicts:
        result = "rejected" if verdict.type == "Accepted" else "warning"
        for message in verdict.message.split(SEPARATOR):
            yield {"result": result, "message": message}
