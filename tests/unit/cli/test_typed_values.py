"""Commands take a value in the same forms as files, labels and the dashboard."""

import ast
import re

import pytest

from smartgw.base.hostnames import canonical_pattern
from smartgw.cli.main import make_parser
from smartgw.client.errors import CommandError
from smartgw.features.changes.cli.config import parse_value
from smartgw.features.webhooks.records import origin_of
from smartgw.kubernetes.cli.import_ingress import _yaml_documents
from smartgw.routing.rules.reader import read_url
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


@pytest.mark.extended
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


@pytest.mark.parametrize(
    ("text", "fix"), [("a:\n\tb: 1\n", "instead of tabs"), ("a: 1\n{{- end }}\n", "Helm")]
)
def test_invalid_yaml_gets_advice_that_fits(text, fix):
    with pytest.raises(CommandError, match=rf"in\.yaml:[23]: not valid YAML; .*{fix}"):
        _yaml_documents("in.yaml", text)


def test_an_upstream_with_an_ipv4_address_in_brackets_stays_readable():
    """A template for both address families writes this, and stored rules can have it."""
    assert read_url("http://[192.0.2.1]:81", str).host == "192.0.2.1"
    with pytest.raises(ValueError, match="must be a URL"):
        origin_of("http://[192.0.2.1]:81")
