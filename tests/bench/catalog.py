"""Finds the stand-alone benchmarks in `scenarios/`, without importing them.

A scenario is a module with `main(argv) -> int`. The first line of its docstring describes it.
"""

import ast
from pathlib import Path

FOLDER = Path(__file__).with_name("scenarios")
PACKAGE = "tests.bench.scenarios"


def scenarios() -> dict[str, Path]:
    """Return the source file of each scenario, by its name on the command line."""
    return {path.stem.replace("_", "-"): path for path in sorted(FOLDER.glob("[!_]*.py"))}


def module_name(scenario: str) -> str:
    return f"{PACKAGE}.{scenario.replace('-', '_')}"


def listing() -> str:
    """Return a line with the name and description of each scenario."""
    paths = scenarios()
    width = max(map(len, paths))
    return "\n".join(f"  {name:{width}}  {_description(path)}" for name, path in paths.items())


def _description(path: Path) -> str:
    docstring = ast.get_docstring(ast.parse(path.read_text())) or ""
    return docstring.partition("\n")[0]
