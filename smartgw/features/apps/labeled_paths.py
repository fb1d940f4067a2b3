"""The rules that gateways write for the `smartgw.path` labels of an app's containers.

They are ordinary rules. Once anyone has edited them, they differ from what `write_paths` returns,
and labels no longer change them.
"""

import hashlib
import json
import re
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

MAX_PATHS: Final = 50
"""The number of labeled paths per app. Their rules fit in one record."""
_START: Final = b'{"routes":[{"name":"label-'


class LabeledPath(NamedTuple):
    """A path prefix with its own containers. `policy` is empty if the path has none."""

    path: str
    policy: str = ""
    strip_path: bool = False


def write_paths(paths: Iterable[LabeledPath]) -> bytes | None:
    """Return the rules for these paths, or None if there are no paths."""
    ordered = sorted(paths)
    if not ordered:
        return None
    routes: list[dict[str, Any]] = []
    upstreams = {}
    for path, policy, strip_path in ordered:
        words = re.findall("[a-z0-9]+", path.lower()[:40])
        name = "-".join(["label", *words, hashlib.sha256(path.encode()).hexdigest()[:12]])
        route = {"name": name, "match": [{"prefix": path}], "to": name, "strip_path": strip_path}
        hosts = {"path": path}
        if policy:
            route["plugins"] = [{"policy": policy}]
            hosts["policy"] = policy
        routes.append(route)
        upstreams[name] = {"hosts": hosts}
    if ordered[0].path != "/":
        routes.append({"name": "default"})
    return json.dumps({"routes": routes, "upstreams": upstreams}, separators=(",", ":")).encode()


def read_paths(document: bytes | None) -> list[LabeledPath] | None:
    """Return the paths in an app's rules, or None if the rules do not come from labels."""
    if document is None:
        return []
    if not document.startswith(_START):
        return None
    try:
        rules = json.loads(document)
        paths = [
            LabeledPath(**rules["upstreams"][route["to"]]["hosts"], strip_path=route["strip_path"])
            for route in rules["routes"]
            if "to" in route
        ]
    except KeyError, TypeError, ValueError:
        return None
    distinct = {each.path: each for each in paths}
    return paths if write_paths(distinct.values()) == document else None
