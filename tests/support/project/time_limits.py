"""Finds the assertions that put an upper bound on elapsed time."""

import ast
import re
from collections.abc import Iterator

_CLOCK_DIFFERENCE = re.compile(r"(\bmonotonic|\bperf_counter|\bloop\.time)(_ns)?\(\) - ")


def time_limit_lines(source: str) -> list[int]:
    """Return the lines that assert a time limit.

    A comparison is a time limit if its smaller side comes from a difference of clock readings,
    directly or through the module's variables and functions. In a module that sleeps, it is also
    one if its larger side is a constant in seconds, because another process may have measured it.
    """
    sleeps = "time.sleep(" in source
    if not sleeps and not _CLOCK_DIFFERENCE.search(source):
        return []
    nodes = list(ast.walk(ast.parse(source)))
    durations = _duration_names(nodes)

    def is_time_limit(smaller: ast.expr, larger: ast.expr) -> bool:
        if _is_duration(larger, durations):
            return False  # a lower bound, or a comparison of two measurements
        is_in_seconds = any(name.endswith("_SECONDS") for name in _names(larger))
        return _is_duration(smaller, durations) or (sleeps and is_in_seconds)

    assertions = [node for node in nodes if isinstance(node, ast.Assert)]
    return sorted(
        node.lineno
        for node in assertions
        if any(is_time_limit(*sides) for sides in _orderings(node.test))
    )


def _orderings(condition: ast.expr) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield the smaller and the larger side of each comparison."""
    for node in ast.walk(condition):
        if isinstance(node, ast.Compare):
            operands = [node.left, *node.comparators]
            for left, operator, right in zip(operands, node.ops, operands[1:], strict=False):
                if isinstance(operator, ast.Lt | ast.LtE):
                    yield left, right
                elif isinstance(operator, ast.Gt | ast.GtE):
                    yield right, left
                elif "approx(" in ast.unparse(right):
                    yield left, right


def _duration_names(nodes: list[ast.AST]) -> set[str]:
    """Return the variables that hold elapsed time, and the functions that return it."""
    definitions = [definition for node in nodes for definition in _definitions(node)]
    durations: set[str] = set()
    while True:
        found = {name for name, value in definitions if _is_duration(value, durations)}
        if found == durations:
            return durations
        durations = found


def _definitions(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    match node:
        case ast.Assign(targets=[target], value=value):
            yield from ((name, value) for name in _names(target) - {"self"})
        case ast.Call(func=ast.Attribute(value=ast.Name(id=name), attr="append"), args=[value]):
            yield name, value
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            for child in ast.walk(node):
                if isinstance(child, ast.Return) and child.value:
                    yield node.name, child.value


def _is_duration(value: ast.expr, durations: set[str]) -> bool:
    return bool(_names(value) & durations or _CLOCK_DIFFERENCE.search(ast.unparse(value)))


def _names(value: ast.expr) -> set[str]:
    return {node.id for node in ast.walk(value) if isinstance(node, ast.Name)}
