"""Services reach their users through constructors, and never by assignment from outside."""

import ast
from collections.abc import Iterator

import pytest

from smartgw.app import FEATURES
from smartgw.control.feature import Feature
from tests.support.gateways.features import CORE_FEATURES
from tests.support.paths import REPO

CHECKED = ("app.py", "control/**/*.py", "features/**/*.py", "proxy/worker/*.py", "proxy/proxy.py")
"""The code that connects the parts of a gateway."""
SHARED_OBJECTS = {"context", "core", "gateway", "plane", "proxy"}
"""The names under which code receives the context, a data plane or its proxy."""
MAX_DEPTH = 2
"""An object may set its own attributes and those of its parts, as in `self.part.limit = 1`."""


def names_in(target: ast.expr) -> list[str]:
    """Return the names in `a.b.c`. The first is empty after a call or a subscript."""
    if isinstance(target, ast.Attribute):
        return [*names_in(target.value), target.attr]
    return [target.id if isinstance(target, ast.Name) else ""]


def chained_assignments(source: str) -> Iterator[ast.Attribute]:
    """Yield the targets of assignments that reach into another object."""
    nodes = list(ast.walk(ast.parse(source)))
    increments = {node.target for node in nodes if isinstance(node, ast.AugAssign)}
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            owners = names_in(node.value)
            is_shared = any(name.lstrip("_") in SHARED_OBJECTS for name in owners)
            # Counting in a shared set of counters connects nothing.
            is_count = node in increments and owners[-1] == "counters"
            if (is_shared or len(owners) > MAX_DEPTH) and not is_count:
                yield node


@pytest.mark.extended
def test_nothing_assigns_through_the_context_or_a_chain() -> None:
    paths = [path for pattern in CHECKED for path in (REPO / "smartgw").glob(pattern)]
    assert paths
    found = [
        f"{path.relative_to(REPO)}:{target.lineno}: {ast.unparse(target)}"
        for path in paths
        for target in chained_assignments(path.read_text())
    ]
    assert not found, "\n".join(("use a constructor argument or an extension point:", *found))


@pytest.mark.parametrize(
    ("statement", "is_allowed"),
    [
        ("context.data_plane.local.pools.dialer.notice_for = f", False),
        ("context.apps = apps", False),
        ("self._context.sources += (source,)", False),
        ("own = self.context.extensions.statuses = self", False),
        ("first, self.service.readiness.flag = pair", False),
        ("self.context = context", True),
        ("self.part.limit = 1", True),
        ("extensions.statuses = self", True),
        ("self._proxy.counters.retries += 1", True),
    ],
)
def test_the_check_recognizes_chains(statement: str, is_allowed: bool) -> None:
    assert any(chained_assignments(statement)) is not is_allowed


def test_only_optional_features_use_the_extension_points() -> None:
    assert {cls.__name__ for cls in FEATURES} >= CORE_FEATURES
    extending = {cls.__name__ for cls in FEATURES if cls.extend is not Feature.extend}
    assert not extending & CORE_FEATURES
