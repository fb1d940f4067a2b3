"""Commands take a value in the same forms as files, labels and the dashboard."""

import ast
import re

import pytest

from smartgw.base.hostnames import canonical_pattern
from smartgw.cli.main import make_parser
from smartgw.features.changes.cli.config import parse_value
from smartgw.kubernetes.cli.import_ingress import _yaml_documents
from tests.support.paths import REPO


@pytest.mark.parametrize("text", ["Müller.example.org", " xn--mller-kva.EXAMPLE.org.\r"])
def test_hostnames(text):
    assert canonical_pattern(text) == "xn--mller-kva.example.org"


@pytest.mark.parametrize("text", ["https://www.example.org/", "www.example.org:443"])
def test_a_url_is_not_a_hostname(text):
    with pytest.raises(ValueError, match="enter only the hostname"):
        canonical_pattern(text)


@pytest.mark.parametrize(("text", "expected"), [("True", True), ("on", True), ("0", False)])
def test_switches(text, expected):
    args = make_parser().parse_args(["apps", "set", "shop", "--avoid-bad-hosts", text])
    assert args.avoid_bad_hosts == ("yes" if expected else "no")
    assert parse_value("dashboard.public", text, "boolean") is expected


@pytest.mark.parametrize(
    "text", ["a: 1\t\nb: 2\n", "a: 1\t# first\nb: 2\n", "a: &x 1\nc: &x 2\nb: *x\n"]
)
def test_yaml_that_kubectl_reads(text):
    (document,) = _yaml_documents("in.yaml", text)
    assert (document["a"], document["b"]) == (1, 2)


def test_printed_commands_quote_app_ids():
    """An app ID can be any text, such as `My Shop`."""
    in_command = re.compile(r"smartgw [a-z-]+( (?!and |or |to |if )[^\s`;,()]*[\w-])* \Z")
    unquoted = []
    for path in (REPO / "smartgw").rglob("*.py"):
        source = path.read_text("utf-8")
        nodes = ast.walk(ast.parse(source)) if "smartgw " in source else ()
        for parts in (node.values for node in nodes if isinstance(node, ast.JoinedStr)):
            text = ""
            for part in parts:
                is_text = isinstance(part, ast.Constant)
                name = "" if is_text else ast.unparse(part.value)
                if re.search(r"(app_id|args\.app|app\.name)\Z", name) and in_command.search(text):
                    unquoted.append(f"{path.relative_to(REPO)}:{part.lineno}")
                text += part.value if is_text else "X"
    assert unquoted == []
