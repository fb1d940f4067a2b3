"""Checks that the README and docs/ are accurate and complete.

Shell blocks are parsed by the real CLI, and tables are compared with the enumerations in the code.
The tests in tests/e2e/guides run the tutorials and guides.
"""

import ast
import base64
import functools
import inspect
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
import textwrap
import tomllib
from collections.abc import Callable, Iterator
from itertools import dropwhile
from pathlib import Path
from typing import Any

import pytest

from infra.generate import dashboard_help
from infra.generate.pages import PARTS, regenerate_page
from infra.release import __main__ as release
from smartgw.app import FEATURES
from smartgw.base.build import installer
from smartgw.base.errors import Reason
from smartgw.base.reserved_names import Reserved
from smartgw.cli.main import COMMANDS, main, make_parser
from smartgw.control.api.services import problem_types
from smartgw.control.recovery import MemoryRecovery
from smartgw.control.settings import restart_only_settings
from smartgw.features.certificates.feature import CertificatesFeature
from smartgw.features.changes.api.document import ChangeWrite, read_document
from smartgw.features.changes.cli.config import parse_value
from smartgw.features.changes.cli.files import read_references
from smartgw.features.gateways.clusters.feature import ClustersFeature
from smartgw.features.hosts import cache as host_cache
from smartgw.features.hosts import dialed
from smartgw.features.hosts.registry import pool
from smartgw.features.hosts.registry.records import HostState
from smartgw.proxy import app_rules
from smartgw.proxy.log_line import Formatter
from smartgw.routing.app_config import STICKY_COOKIE
from smartgw.routing.clusters import view
from smartgw.settings.load import combine
from smartgw.settings.model import settings_model
from smartgw.settings.scope import flatten, setting_scopes, split_settings, value_type
from smartgw.state import disk_cache as cache
from smartgw.state import service
from smartgw.state.disk.bundle import FileRejectReason
from smartgw.telemetry import readiness
from smartgw.telemetry.labels import TokenFault
from smartgw.telemetry.outcomes import RequestOutcome
from smartgw.telemetry.readiness import Phase
from smartgw.transport.exchange import CallCost
from smartgw_hosts import keyfile
from smartgw_hosts.containers.app_file import parse_app_file
from smartgw_hosts.joining.token import JoinToken
from smartgw_hosts.ownership.clusters import parse as parse_clusters
from smartgw_hosts.protocol import messages
from smartgw_hosts.protocol.challenge import Proof
from smartgw_hosts.protocol.identity import Identity
from tests.support.clients.tls import shared_ca
from tests.support.gateways.exposition import exposition
from tests.support.guides.walkthroughs import follow_gateway_setup, read, section
from tests.support.paths import REPO, tracked_files
from tests.support.processes.servers import find_binary
from tests.support.project.markdown import blocks

pytestmark = pytest.mark.smoke

PAGES = [REPO / f"{name}.md" for name in ("README", "CHANGELOG", "CONTRIBUTING", "SECURITY")]
PAGES += sorted((REPO / "docs").rglob("*.md"))
RUN_SCRIPT = (REPO / "run").read_text()
# File names that could be mistaken for settings.
FILE_NAMES = {"oidc.secret", "acme.json", "identity.seed", "nats.conf"}
# System programs that the docs may use.
SYSTEM_PROGRAMS = {
    "awk",
    "curl",
    "docker",
    "helm",
    "kubectl",
    "sed",
    "sleep",
    "sudo",
    "touch",
    "python3",
    "nats-server",
    "kill",
    "uvicorn",
}
SYSTEM_PROGRAMS |= {"gunicorn", "node", "sh", "ssh", "git", "mkdir", "sha256sum", "head", "cd", "."}
SYSTEM_PROGRAMS |= {"apt-get", "cosign", "ln", "micromamba", "nginx", "python3.15", "rclone"}
SYSTEM_PROGRAMS |= {"grep", "printf", "prometheus", "promtool", "tail"}
SYSTEM_PROGRAMS |= {"bash", "nft", "openapi-python-client", "venv/bin/pip", "venv/bin/python"}
SYSTEM_PROGRAMS |= {"awk", "chmod", "chown", "diff", "jq", "mv", "rm"}
SYSTEM_PROGRAMS |= {"env", "jupyter", "vite", "openssl", "for", "done", "echo"}
SYSTEM_PROGRAMS |= {"export", "llama-server", "npm", "seq", "client/bin/pip", "client/bin/python"}
SYSTEM_PROGRAMS |= {"pg_ctlcluster", "runuser", "journalctl", "systemctl", "useradd"}
INSTALLERS = ("./install", "/opt/smartgw/install")


def rows(text: str) -> list[list[str]]:
    """Return the cells of all table rows except header rows, keeping backticks."""
    lines = [line for line in text.splitlines() if line.startswith("|")]
    header_indexes = [
        index - 1 for index, line in enumerate(lines) if re.match(r"\|[-|]+\|$", line)
    ]
    body = [
        line
        for index, line in enumerate(lines)
        if index not in header_indexes and not re.match(r"\|[-|]+\|$", line)
    ]
    return [[cell.strip() for cell in line[1:-1].split("|")] for line in body]


def first_column_names(text: str) -> list[str]:
    """Return every backticked name in the first column of the tables in `text`."""
    return [name for row in rows(text) for name in re.findall(r"`([^`]+)`", row[0])]


def commands(text: str) -> Iterator[list[str]]:
    """Split a shell block into commands, dropping comments, redirections and `&`."""
    for line in text.replace("\\\n", " ").splitlines():
        words = shlex.split(line, comments=True)
        words = list(itertools.takewhile(lambda word: word not in ("<", ">", ">>"), words))
        if words and words[-1] == "&":
            words.pop()
        if words:
            yield words


SHELL_COMMANDS = [
    pytest.param(path, words, id=f"{path.name}: {' '.join(words)[:60]}")
    for path in PAGES
    for text in blocks(path, "sh")
    for words in commands(text)
]


# ---- pages ----


def slug(heading: str) -> str:
    """Return the anchor for a heading."""
    text = re.sub(r"[`*]", "", heading.strip().lower())
    return re.sub(r"[^\w\- ]", "", text).replace(" ", "-")


@functools.cache
def anchors(path: Path) -> set[str]:
    """Return all anchors on a page."""
    text = re.sub(r"```.*?```", "", path.read_text(), flags=re.DOTALL)
    return {slug(heading) for heading in re.findall(r"^#+ (.+)$", text, re.MULTILINE)}


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_internal_links_resolve(path: Path) -> None:
    text = re.sub(r"```.*?```", "", path.read_text(), flags=re.DOTALL)
    broken = []
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"https?:", link):
            continue
        name, _, anchor = link.partition("#")
        target = (path.parent / name).resolve() if name else path
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


@pytest.mark.parametrize("listing", ["docs/README.md", "zensical.toml"])
def test_index_and_navigation_list_every_page(listing: str) -> None:
    listed = {"README.md", *re.findall(r"[\w/-]+\.md", (REPO / listing).read_text())}
    docs = REPO / "docs"
    assert listed == {str(path.relative_to(docs)) for path in docs.rglob("*.md")}


def test_a_test_follows_every_walkthrough() -> None:
    """Docs: a page with prerequisites or numbered steps is a walkthrough."""
    sources = "".join(path.read_text() for path in (REPO / "tests").rglob("*.py"))
    followed = set(re.findall(r'\bfollow\("([^"]+)"', sources))
    steps = re.compile(r"^## (Before you begin|1\. )", re.MULTILINE)
    pages = [path for path in PAGES if steps.search(path.read_text())]
    assert {f"{path.parent.name}/{path.name}" for path in pages} <= followed


@pytest.mark.needs("git")
def test_pages_mentioned_in_code_exist() -> None:
    """Docs: error messages, comments and example files point to existing pages and headings."""
    broken = []
    for folder in ("smartgw", "hosts", "dns", "certs", "infra"):
        for suffix in (".py", ".js", ".yaml", ".yml", ".toml", ".conf", ".service", ".txt", ".md"):
            for path in tracked_files(REPO / folder, suffix):
                for name, anchor in re.findall(r"(docs/[\w/-]+\.md)#?([\w-]*)", path.read_text()):
                    page = REPO / name
                    if not page.exists() or (anchor and anchor not in anchors(page)):
                        broken.append(f"{path}: {name}#{anchor}")
    assert broken == []


@pytest.mark.parametrize("page", PARTS)
def test_generated_docs_are_up_to_date(page: str) -> None:
    """Docs: the generated parts match the output of infra/generate."""
    assert read(page) == regenerate_page(page, read(page))


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_python_in_pages_compiles(path: Path) -> None:
    """Docs: each Python block is a complete module."""
    for text in blocks(path, "python"):
        compile(text, path.name, "exec")


@pytest.mark.parametrize("text", blocks(REPO / "docs/apps/sdk.md", "python"))
@pytest.mark.extended
def test_sdk_examples_can_be_imported(tmp_path: Path, text: str) -> None:
    """Docs: each example in docs/apps/sdk.md can be imported, given a key or a token."""
    keyfile.generate(tmp_path / "host.seed")
    token = JoinToken(cluster="a", urls=("https://gw.test",), pins=(), secret="a.b", apps=("a",))
    (tmp_path / "join-token").write_text(token.encode())
    result = subprocess.run(
        [sys.executable, "-W", "error", "-c", f"__name__ = 'app'\n{text}"],
        cwd=tmp_path,
        env={**os.environ, "XDG_STATE_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stderr


MACHINE_SETTINGS = """
cluster = "east"
host_networks = ["10.0.0.0/8"]
listen.https = ["0.0.0.0:443"]
dns.listen = ["192.0.2.53:53"]
encryption.key_file = "/etc/smartgw/encryption.seed"
"""
INITIAL_SETTINGS = {
    "base_domains": ["apps.example.com"],
    "hostnames": ["api.apps.example.com"],
    "acme.directories": ["letsencrypt"],
    "oidc.issuer": "https://id.example.com",
    "oidc.client_id": "smartgw",
}


@pytest.fixture(scope="module")
def referenced_files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the files that documented settings refer to as `@PATH`."""
    folder = tmp_path_factory.mktemp("referenced")
    key = {"kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}
    (folder / "platform.jwks.json").write_text(json.dumps({"keys": [key]}))
    (folder / "ca.pem").write_bytes(shared_ca().root)
    return folder


def check_shared_settings(tables: dict[str, Any], folder: Path) -> None:
    """Check that a typical installation accepts a change to its shared settings."""
    machine = settings_model().model_validate(tomllib.loads(MACHINE_SETTINGS))
    values = flatten(read_references(tables, folder))
    secret = base64.b64encode(bytes(32)).decode()
    combine(machine, INITIAL_SETTINGS | values, lambda name: secret)


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_toml_in_pages_is_accepted(path: Path, referenced_files: Path) -> None:
    """Each TOML block is valid as rules, a change, an app's file or settings."""
    for block in blocks(path, "toml"):
        text = re.sub(r"\A(#.*\n)+", "", block)  # a leading comment names the file
        tables = tomllib.loads(text)
        if text.startswith(("[[routes]]", "[[plugins]]")):
            rules = app_rules.read(tables)
            assert rules.routes or rules.plugins
        elif text.startswith(("[apps.", "[[rules.", "delete = ", "manager = ")):
            assert read_document(ChangeWrite(**tables), Reserved()).errors == []
        elif text.startswith("port = "):
            assert parse_app_file("shop.toml", text, modified=1)
        elif text.startswith("cluster = "):
            settings_model().model_validate(tables)
            _, shared = split_settings(settings_model(), tables)
            assert shared == {}, "a machine's file cannot contain shared settings"
        else:
            check_shared_settings(tables.get("settings", tables), referenced_files)


def test_config_commands_are_accepted(referenced_files: Path) -> None:
    """Each `smartgw config set`, in a shell block or inline, has valid shared settings."""
    pages = "".join(path.read_text() for path in PAGES).replace("\\\n", " ")
    examples = re.findall(r"smartgw (config set [^`\n]*[a-z]=[^`\n]+)", pages)
    assert examples
    for example in examples:
        args = cached_parser().parse_args(shlex.split(example, comments=True))
        values = {
            key: parse_value(key, text, value_type(settings_model(), key))
            for key, text in (pair.split("=", 1) for pair in args.values)
        }
        check_shared_settings(values, referenced_files)


def test_documented_variables_are_machine_settings() -> None:
    """Environment variables cannot override shared settings."""
    scopes = setting_scopes(settings_model())
    for path in PAGES:
        for table, name in re.findall(r"SMARTGW_([A-Z_]+)__([A-Z_]+)", path.read_text()):
            key = f"{table}.{name}".lower()
            assert scopes.get(key) is False, f"{path.name}: {key}"


# ---- commands ----


@pytest.mark.parametrize(("path", "words"), SHELL_COMMANDS)
def test_commands_in_pages_exist(path: Path, words: list[str]) -> None:
    """The real programs accept every documented command."""
    start = 1 if words[0] == "sudo" else 0
    without_variables = dropwhile(re.compile(r"[A-Z_]+=").match, words[start:])
    program, *argv = *words[:start], *without_variables
    if program == "sudo" and argv[0] in INSTALLERS:
        program, *argv = argv
    if program in INSTALLERS:
        if command := installer._parse(argv).command:
            check_smartgw(command)
    elif program == "sudo" and Path(argv[0]).name == "smartgw":
        check_smartgw(argv[1:])
    elif program == "sudo":
        program, *argv = argv
        assert program in ("cp", "ln", "systemctl", "useradd")
        if program == "cp":
            assert (REPO / argv[0]).exists()
    elif program == "./run":
        check_run(argv)
    elif program == "smartgw":
        check_smartgw(argv)
    elif program == "pip":
        assert argv == ["install", "./hosts"], "only the SDK is installed with pip"
    elif program == "nats-server":
        find_binary("nats-server", "SMARTGW_NATS_SERVER")
        assert "-a" in argv or (REPO / argv[-1]).exists()
    else:
        assert program in SYSTEM_PROGRAMS


def test_each_shell_block_is_for_one_machine() -> None:
    """Docs: the copy button copies a whole block, so only its first line may name a machine."""
    mixed = [text for path in PAGES for text in blocks(path, "sh") if "\n# On " in text]
    assert mixed == []


def test_documented_owner_output_is_accurate(capsys: pytest.CaptureFixture[str]) -> None:
    """The `smartgw apps owner` output in docs/regions/clusters.md matches the real output."""
    text = (REPO / "docs/regions/clusters.md").read_text()
    examples = re.findall(
        r"```sh\nsmartgw (apps owner [^\n]*)\n```\n\n```text\n(.*?)```", text, re.DOTALL
    )
    assert examples
    for command, output in examples:
        assert main(shlex.split(command)) == 0
        assert capsys.readouterr().out == output


def test_the_example_cluster_list_is_valid() -> None:
    (text,) = blocks(REPO / "docs/reference/cluster-directory.md", "json")
    assert parse_clusters(text.encode(), strict=True).voters == ("east",)


cached_parser = functools.cache(make_parser)


def check_smartgw(argv: list[str]) -> None:
    """Check that the CLI accepts `argv`."""
    if "--join" in argv:
        token = JoinToken(cluster="c", urls=("https://gw",), pins=(), secret="a.b", apps=("shop",))
        argv = [token.encode() if word == "TOKEN" else word for word in argv]
    if "--pin" in argv:
        key = Identity.from_seed(bytes(32)).public_key.text
        argv = [key if word == "KEY" else word for word in argv]
    cached_parser().parse_args(argv)


def check_run(argv: list[str]) -> None:
    """Check that `argv` is a `./run` command, or an installed program with valid targets."""
    name, *rest = argv
    if name == "smartgw":
        check_smartgw(rest)
    elif name == "demo":
        check_smartgw(argv)
    elif name == "python":
        module = rest[1].replace(".", "/") if rest[0] == "-m" else None
        places = (f"{module}.py", f"{module}/__main__.py") if module else (rest[0],)
        assert any((REPO / place).exists() for place in places)
    elif name == "release":
        release._parser().parse_args(rest)
    else:
        assert f'"{name}": [' in RUN_SCRIPT


def test_inline_commands_exist() -> None:
    """Inline `smartgw X`, `./run X` and `python -m X` commands exist."""
    for path in PAGES:
        for command in re.findall(r"`((?:\./run|smartgw|python -m) [^`]+)`", path.read_text()):
            name = command.split()[2 if command.startswith("python") else 1]
            if command.startswith("smartgw"):
                assert name in {*COMMANDS, "help", "--help", "--version", "COMMAND", "X"}, (
                    f"{path.name}: {command}"
                )
            elif command.startswith("./run"):
                assert (
                    name in {"demo", "smartgw", "python", "COMMAND", "X"}
                    or f'"{name}": [' in RUN_SCRIPT
                ), command
            elif name != "build":
                module_path = name.replace(".", "/")
                assert any(
                    (REPO / f"{module_path}{suffix}").exists() for suffix in (".py", "/__main__.py")
                )


@pytest.mark.needs("git")
def test_product_code_does_not_cite_paragraph_numbers() -> None:
    """A reader of the code needs the rule itself, not its number."""
    citing = [
        str(path.relative_to(REPO))
        for package in ("smartgw", "hosts", "dns", "certs")
        for path in tracked_files(REPO / package, ".py")
        if re.search(r"[Cc]ontract[\s#]+(section )?\d", path.read_text())
    ]
    assert citing == []


# ---- names in the docs match the code ----


def literals(function: Callable[..., object]) -> set[str]:
    """Return the string literals in a function, including the fixed parts of f-strings."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    return {
        node.value
        for node in ast.walk(tree)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }


def host_reasons() -> set[str]:
    """Return every host state reason, except rejection and verification reasons."""
    trees = [ast.parse(inspect.getsource(module)) for module in (pool, dialed)]
    parsed: set[str] = set()
    for node in (node for tree in trees for node in ast.walk(tree)):
        values: list[ast.expr] = []
        if isinstance(node, ast.Call):
            values += [word.value for word in node.keywords if word.arg == "reason"]
            if isinstance(node.func, ast.Attribute) and node.func.attr == "_transition":
                values += node.args[2:3]
        elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "reason":
            values.append(node.value)
        elif isinstance(node, ast.Return) and isinstance(node.value, ast.Tuple):
            state, *rest = node.value.elts
            if ast.unparse(state).startswith("HostState."):
                values += rest[:1]
        for value in values:
            for part in ast.walk(value):
                if isinstance(part, ast.Constant) and isinstance(part.value, str) and part.value:
                    parsed.add(part.value)
    return parsed | messages.UNREADY_REASONS.keys()


CLOSED_SETS: list[tuple[str, str, set[str]]] = [
    ("reference/host-states.md", "## States", set(HostState)),
    ("reference/host-states.md", "## Verification results", set(Proof)),
    (
        "reference/host-states.md",
        "## Rejected messages",
        set(messages.RejectionReason),
    ),
    ("reference/errors.md", "## Error reasons", set(Reason)),
    ("reference/access-log.md", "## Request outcomes", set(RequestOutcome)),
    ("internals/forward-tokens.md", "### Rejection reasons", set(TokenFault)),
    ("reference/cluster-directory.md", "## Directory modes", set(view.Mode)),
    ("reference/cluster-directory.md", "## Directory errors", set(view.REJECTION_REASONS)),
]


# Set order differs between processes, but test IDs must be stable.
@pytest.mark.parametrize(
    ("page", "heading", "members"), CLOSED_SETS, ids=[heading for _, heading, _ in CLOSED_SETS]
)
def test_enumeration_is_fully_documented(page: str, heading: str, members: set[str]) -> None:
    """Docs: a table for an enumeration lists each value exactly once, and nothing else."""
    text = section(page, heading).partition("\n### ")[0]
    assert sorted(first_column_names(text)) == sorted(members)


def test_host_reasons_are_documented() -> None:
    """The docs explain every reason that a host state can have."""
    actual_reasons = {
        "verification: ..." if r.startswith("verification") else r for r in host_reasons()
    }
    assert {"verified", "lease_expired", "left", "verification: ..."} <= actual_reasons
    examples = set(first_column_names(section("reference/host-states.md", "## State reasons")))
    assert examples - set(messages.RejectionReason) == actual_reasons - set(
        messages.RejectionReason
    )
    assert {"not_enrolled", "wrong_cluster", "expired_enrollment", "key_changed"} <= examples


def test_each_error_has_advice() -> None:
    """The hand-written column of the generated table has no gaps."""
    assert [reason for reason, texts in dashboard_help.errors().items() if not texts["fix"]] == []


def test_documented_metrics_exist() -> None:
    """Every metric mentioned in the docs appears in a scrape."""
    names = {metric.name for metric in exposition()}
    for page in (
        "README.md",
        "apps/hosts.md",
        "apps/load-balancing.md",
        "operations/gateways.md",
        "operations/monitoring.md",
        "operations/troubleshooting.md",
        "reference/access-log.md",
        "reference/hosts.md",
        "reference/metrics.md",
        "internals/peer-connections.md",
    ):
        packages = set(re.findall(r"`(smartgw_hosts)(?:\.\w+)?`", read(page)))
        packages.add(STICKY_COOKIE.decode())
        assert set(re.findall(r"`(smartgw_[a-z_]+)`", read(page))) - names - packages == set()


def test_access_log_fields_are_documented() -> None:
    """Each request produces one JSON line, and all of its fields are documented."""
    entry = (
        0.0,
        0.0,
        "",
        b"",
        b"",
        b"",
        "",
        0,
        0,
        0,
        b"",
        None,
        None,
        None,
        None,
        None,
        None,
        None,
        0,
        None,
        None,
        CallCost(None),
        "",
        "",
        None,
        None,
        0,
        None,
    )
    line, _ = Formatter().lines([entry], 0.0)
    assert first_column_names(section("reference/access-log.md", "## Log fields")) == list(
        json.loads(line)
    )


def test_readiness_components_are_documented() -> None:
    """The table lists every component that `/readyz` can report as missing."""
    reported: set[str] = set()
    sources: list[Callable[..., object]] = [
        readiness.evaluate_readiness,
        host_cache.HostSnapshotWriter.missing,
        cache.StateFileWriter.missing_reason,
        service.SharedState.missing,
        CertificatesFeature.missing,
        ClustersFeature.missing,
        MemoryRecovery.missing,
    ]
    for source in sources:
        reported |= {
            text.partition(":")[0] for text in literals(source) if re.match(r"\w+: ?", text)
        }
    text = section("reference/gateway-states.md", "## Causes of unreadiness")
    assert reported == set(first_column_names(text))


def test_each_problem_has_a_section() -> None:
    """The runbook has a section for every problem ID."""
    headings = re.findall(r"^## (.+)$", read("reference/problems.md"), re.MULTILINE)
    assert sorted(headings) == [item.id for item in problem_types(FEATURES)]


def test_dashboard_help_is_up_to_date() -> None:
    """Docs: if this fails, run `python -m infra.generate`."""
    assert dashboard_help.HELP_FILE.read_text() == dashboard_help.render()


def test_snapshot_errors_are_documented() -> None:
    """Every reason for rejecting a snapshot is documented."""
    text = section("reference/gateway-states.md", "## Rejected files")
    assert set(FileRejectReason) == set(first_column_names(text))


def test_phases_and_fixed_settings_are_described() -> None:
    """Shutdown phases and settings that cannot be reloaded are documented."""
    text = read("reference/gateway-states.md")
    assert [phase for phase in Phase if f"`{phase}`" not in text] == []
    for place in restart_only_settings(settings_model()):
        name = ".".join(place)
        assert f"`{name}`" in text or f"`[{name}]`" in text, name


def test_documented_settings_exist() -> None:
    """Every `section.key` in the docs is a real setting."""
    sections = {
        name: {
            item.alias or key for key, item in getattr(field.annotation, "model_fields", {}).items()
        }
        for name, field in settings_model().model_fields.items()
    }
    for path in PAGES:
        for table, key in re.findall(r"`([a-z]+)\.([a-z_]+)(?: = [^`]+)?`", path.read_text()):
            if table in sections and key != "py" and f"{table}.{key}" not in FILE_NAMES:
                assert key in sections[table], f"{path.name}: {table}.{key}"


def test_each_guarantee_names_a_test() -> None:
    sources = "".join(path.read_text() for path in (REPO / "tests").rglob("test_*.py"))
    names = re.findall(r"`(test_\w+)`", read("guarantees.md"))
    assert names
    assert [name for name in names if f"def {name}(" not in sources] == []


def test_documented_files_exist() -> None:
    """Layout: every backticked path exists in the repository or one of its packages."""
    packages = ("smartgw", "hosts/smartgw_hosts", "dns/smartgw_dns", "certs/smartgw_certs")
    roots = (REPO, REPO / "hosts", *(REPO / package for package in packages))
    for path in (
        REPO / "docs/internals/architecture.md",
        REPO / "README.md",
        REPO / "docs/operations/gateways.md",
    ):
        for name in re.findall(
            r"`([\w/@.-]+\.(?:py|md|conf|toml\.lock|service))`", path.read_text()
        ):
            assert any((root / name).exists() for root in roots), f"{path.name}: {name}"


@pytest.mark.extended
def test_the_manual_setup_serves_an_app(tmp_path: Path) -> None:
    """docs/operations/manual-setup.md: the commands go from an empty directory to a served app."""
    follow_gateway_setup(tmp_path)
