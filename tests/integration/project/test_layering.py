"""Structural rules that import-linter cannot express; its contracts are in pyproject.toml.

The main rule is purity: a module uses no I/O, clock or randomness unless it is listed in DOES_IO
(tests/support/project/layering.py), so new code starts out pure.
"""

import ast
import builtins
import functools
import gc
import graphlib
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from smartgw.base.build import native
from tests.support.paths import REPO
from tests.support.project.layering import DOES_IO, PACKAGES, PURE, does_io, matches, module_name
from tests.support.project.time_limits import time_limit_lines

# Libraries that are optional or slow to load, and so are imported lazily.
LAZY_IMPORTS = {
    "smartgw_hosts.middleware": {"aiohttp"},
    "smartgw.base.certificate_keys": {"cryptography"},
    "smartgw.transport.peer_tls": {"cryptography"},
    "smartgw.routing.rules.reader": {"cryptography"},
    "smartgw.routing.rules.regex": {"re2"},
    "smartgw.cli.completion": {"shtab"},
    "smartgw_dns.public_suffixes": {"publicsuffixlist"},
    "smartgw.proxy.plugins.compress": {"brotli", "compression"},
    "smartgw.proxy.plugins.scrypt": {"bcrypt"},
}
IO_MODULES = {
    "acme.client",
    "aiohttp",
    "asyncio",
    "dns.asyncresolver",
    "dns.query",
    "dns.resolver",
    "http.client",
    "io",
    "logging",
    "multiprocessing",
    "nats",
    "os",
    "random",
    "redis",
    "secrets",
    "select",
    "selectors",
    "shutil",
    "signal",
    "socket",
    "ssl",
    "subprocess",
    "tempfile",
    "threading",
    "time",
    "urllib.request",
    "uvloop",
}
PURE_PARTS = {
    "os.strerror",
    "threading.Lock",
    "smartgw.settings.gateway.Settings",
    "smartgw.settings.gateway.compose",
    "smartgw.settings.values.MACHINE",
    "smartgw.features.certificates.supplied.checks.check_certificate",
    "smartgw.features.certificates.supplied.checks.check_size",
    "smartgw.proxy.app_rules.read",
    "smartgw.proxy.plugins.basic_auth.BasicAuthPlugin",
    "smartgw.proxy.plugins.rate_limit.RateLimitPlugin",
    "smartgw.telemetry.recent_requests.API_REFUSED",
    "smartgw.telemetry.recent_requests.APP_REFUSED",
    "smartgw.telemetry.recent_requests.DISCONNECTED",
    "smartgw.telemetry.recent_requests.MAX_PATH",
    "smartgw.telemetry.recent_requests.OK",
    "smartgw.telemetry.recent_requests.RULE_REFUSED",
    "smartgw.telemetry.recent_requests.SLOW_REQUEST_SECONDS",
    "smartgw.telemetry.recent_requests.FinishedRequest",
    "smartgw.telemetry.recent_requests.RecentRequestLog",
    "smartgw.transport.exchange.PricedCall",
    "smartgw.transport.exchange.CallCost",
    "smartgw.transport.exchange.CallHandler",
    "smartgw.transport.exchange.Exchange",
    "smartgw_hosts.sidecar.checks.HOST_REJECTIONS",
    "smartgw_hosts.tunnel.link.Sending",
    "socket.AF_INET",
    "socket.AF_INET6",
    "socket.inet_ntoa",
    "socket.inet_pton",
}
"""Constants, types and pure functions that may be imported from modules that do I/O."""
IO_CALLS = {"open", "print", "input", "now", "utcnow", "today", "read_text", "read_bytes"}


@pytest.fixture(autouse=True, scope="module")
def pause_garbage_collection() -> Iterator[None]:
    """Disable garbage collection, which makes parsing all sources three times faster."""
    gc.disable()
    yield
    tree.cache_clear()
    gc.enable()


MODULES = [
    (package, module_name(package, path), path)
    for package, root in PACKAGES.items()
    for path in sorted(root.rglob("*.py"))
]
"""Package, module and file. Each rule is a single test because there are hundreds of modules."""
NAMES = {module for _, module, _ in MODULES}
SOURCES = sorted(
    path
    for root in (*PACKAGES.values(), REPO / "tests")
    for path in root.rglob("*.py")
    if not path.is_relative_to(REPO / "tests/data")
)


@functools.cache
def tree(path: Path) -> ast.Module:
    """Return the syntax tree of a file."""
    return ast.parse(path.read_text())


@functools.cache
def imports(path: Path) -> frozenset[str]:
    """Return the full names of the modules that a file imports when it runs."""
    return frozenset(
        name for node in statements(path, _is_type_checking_block) for name in _imported(node)
    )


def statements(path: Path, skip: Callable[[ast.AST], bool] = lambda _: False) -> Iterator[ast.AST]:
    """Walk the statements of a file, skipping the far more numerous expressions."""
    pending: list[ast.AST] = [tree(path)]
    for node in pending:
        yield node
        for block in ("body", "orelse", "finalbody", "handlers", "cases"):
            pending += (child for child in getattr(node, block, ()) if not skip(child))


def _is_type_checking_block(node: ast.AST) -> bool:
    return (
        isinstance(node, ast.If)
        and isinstance(node.test, ast.Name)
        and node.test.id == "TYPE_CHECKING"
    )


def _imported(node: ast.AST) -> set[str]:
    if isinstance(node, ast.Import):
        return {alias.name for alias in node.names}
    if isinstance(node, ast.ImportFrom):
        assert node.level == 0, f"line {node.lineno}: absolute imports only"
        return {node.module or ""} | {f"{node.module}.{alias.name}" for alias in node.names}
    return set()


def test_every_library_is_covered_by_the_import_contract() -> None:
    """import-linter restricts only the libraries that it is given, so a new one must be listed."""
    config = tomllib.loads((REPO / "pyproject.toml").read_text())["tool"]["importlinter"]
    (contract,) = (entry for entry in config["contracts"] if entry["id"] == "libraries")
    imported = {name.partition(".")[0] for _, _, path in MODULES for name in _all_imports(path)}
    libraries = imported - sys.stdlib_module_names - PACKAGES.keys()
    assert libraries <= set(contract["forbidden_modules"])


def test_optional_libraries_are_imported_lazily() -> None:
    """These modules must load on installations that lack the library or never use it."""
    paths = {module: path for _, module, path in MODULES}
    for module, libraries in LAZY_IMPORTS.items():
        eager = [node for node in tree(paths[module]).body if not getattr(node, "is_lazy", False)]
        at_load = {name for node in eager for name in _imported(node)}
        assert {name.partition(".")[0] for name in at_load} & libraries == set(), module


def test_a_pure_module_does_no_io() -> None:
    """Decision logic takes the time and nonces as arguments, and returns what to do."""
    io_names = {module: _io_in(path) for _, module, path in MODULES if not does_io(module)}
    violations = {module: names for module, names in io_names.items() if names}
    assert violations == {}, "move the I/O out, or add the module to DOES_IO"


def _io_in(path: Path) -> set[str]:
    """Return the imports and calls through which a file does I/O."""
    names = imports(path) - PURE_PARTS
    for module in {part.rpartition(".")[0] for part in imports(path) & PURE_PARTS}:
        if not any(name.startswith(f"{module}.") for name in names):
            names -= {module}
    io_names = {n for n in names for m in IO_MODULES if n == m or n.startswith(f"{m}.")}
    # `from package import module` also names the package, whose __init__.py may hold nothing.
    parents = {name.rpartition(".")[0] for name in names & NAMES}
    io_names |= {name for name in (names & NAMES) - parents if does_io(name)}
    calls = {
        node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
        for node in ast.walk(tree(path))
        if isinstance(node, ast.Call)
    }
    return io_names | (calls & IO_CALLS)


def test_no_module_is_part_of_an_import_cycle() -> None:
    """There are no import cycles between modules, even in annotations or through `__init__`."""
    graph = {module: _all_imports(path) & NAMES - {module} for _, module, path in MODULES}
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"import cycle: {' <- '.join(error.args[1])}")


def _all_imports(path: Path) -> set[str]:
    """Return every name that a file imports, at any level."""
    return {name for node in statements(path) for name in _imported(node)}


def test_io_lists_name_modules_that_exist() -> None:
    """A module that was renamed or removed must be removed from the lists."""
    stale = [
        pattern
        for pattern in (*DOES_IO, *PURE)
        if not any(matches(module, pattern) for module in NAMES)
    ]
    assert stale == []


def test_compiled_modules_exist() -> None:
    """Every listed compiled module exists, because a stale name would disable them all."""
    assert set(native.MODULES) - NAMES == set()


@pytest.mark.extended
def test_product_code_does_not_pack_lines() -> None:
    """Write each argument, item and attribute assignment by itself."""
    packed = [
        f"{path.relative_to(REPO)}:{node.lineno}"
        for _, _, path in MODULES
        for node in ast.walk(tree(path))
        if isinstance(node, ast.expr | ast.stmt | ast.keyword) and _is_packed(node)
    ]
    assert packed == []


@pytest.mark.parametrize(
    ("source", "packed"),
    [
        ("f(*(a, b))", True),
        ("[*[a, b], c]", True),
        ("f(**{'a': 1})", True),
        ("{**{'a': 1}, 'b': 2}", True),
        ("self.a, self.b = pair", True),
        ("f(*args, **options)", False),
        ("f(*([a] if a else []), **{name: 1 for name in names})", False),
        ("old, self.a = self.a, None", False),
    ],
)
def test_packed_lines_are_recognized(source: str, packed: bool) -> None:
    assert any(_is_packed(node) for node in ast.walk(ast.parse(source))) is packed


def _is_packed(node: ast.AST) -> bool:
    """Return whether a node unpacks a literal or assigns to several attributes."""
    match node:
        case ast.Starred(value=ast.Tuple() | ast.List() | ast.Set()):
            return True
        case ast.keyword(arg=None, value=ast.Dict()):
            return True
        case ast.Dict(keys=keys, values=values):
            items = zip(keys, values, strict=True)
            return any(key is None and isinstance(value, ast.Dict) for key, value in items)
        case ast.Tuple(ctx=ast.Store(), elts=targets) | ast.List(ctx=ast.Store(), elts=targets):
            return sum(isinstance(target, ast.Attribute) for target in targets) > 1
    return False


@pytest.mark.needs("git")
def test_init_files_are_only_in_the_packages() -> None:
    """Layout: a stray dns/__init__.py or tests/dns/__init__.py would shadow dnspython."""
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*__init__.py"],
        cwd=REPO,
        capture_output=True,
        text=True,
    )
    if listed.returncode:
        pytest.skip("not a git checkout")
    roots = tuple(PACKAGES.values())
    paths = [REPO / line for line in listed.stdout.splitlines()]
    assert [p for p in paths if not any(p.is_relative_to(root) for root in roots)] == []


def test_referenced_modules_exist() -> None:
    """Every module that a docstring or comment refers to must exist."""
    modules = {path.name for path in SOURCES}
    violations = {
        str(path.relative_to(REPO)): pending
        for path in SOURCES
        if "tests" not in path.relative_to(REPO).parts
        and (pending := set(re.findall(r"\b[a-z_0-9]+\.py\b", path.read_text())) - modules)
    }
    assert violations == {}


@pytest.mark.extended
def test_referenced_exceptions_exist() -> None:
    """Every exception that a docstring names must exist."""
    errors = {name for name in vars(builtins) if name[0].isupper()}
    for path in SOURCES:
        for node in statements(path):
            if isinstance(node, ast.ClassDef):
                errors.add(node.name)
            elif isinstance(node, ast.Import | ast.ImportFrom):
                errors.update(name.name for name in node.names)
    violations = {
        str(path.relative_to(REPO)): pending
        for path in SOURCES
        if (pending := set(re.findall(r"\b[Rr]aises ([A-Z]\w+)", path.read_text())) - errors)
    }
    assert violations == {}


@pytest.mark.extended
def test_only_tests_that_run_alone_assert_a_time_limit() -> None:
    """Upper bounds depend on the machine's load, so only guaranteed limits are tested."""
    violations: dict[str, list[int]] = {}
    for path in SOURCES:
        if path.name.startswith("test_"):
            source = path.read_text()
            if "pytest.mark.alone" not in source and (lines := time_limit_lines(source)):
                violations[str(path.relative_to(REPO))] = lines
    assert violations == {}, "count instead, or use the marker `alone` for a guaranteed limit"
