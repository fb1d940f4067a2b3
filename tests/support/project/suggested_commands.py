"""Finds the commands that the product's messages, help texts and dashboard suggest."""

import ast
import re
import shlex
from collections.abc import Iterator
from itertools import pairwise, takewhile
from typing import NamedTuple

from tests.support.paths import REPO

UNKNOWN = "VALUE"
"""Stands for text that is only known at run time."""

_PACKAGES = ("smartgw", "hosts/smartgw_hosts", "certs/smartgw_certs", "dns/smartgw_dns")
_START = re.compile(r"(?<![\w./@=-])(?<!-u )smartgw (?=[a-z-])")
_END = re.compile(r"[`\n)<]|[.,;:](?:\s|$)|\s{3}| [(|>&#]| 2>")
_PROSE = re.compile(r" (?:and|or|to|on|for|in|is|if|with|shows|lists|there|again|first)\b(?![-=])")
_WORD = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")
_JS_TOKEN = re.compile(r'"[^"\n]*"|`[^`]*`|\.\.\.|\w+|\S')


class Suggestion(NamedTuple):
    """A command's arguments. Unless it is `complete`, the text only refers to it by name."""

    argv: list[str]
    complete: bool


def product_texts() -> Iterator[tuple[str, str]]:
    """Yield the location and content of each text that may contain a command."""
    for package in _PACKAGES:
        for path in sorted((REPO / package).rglob("*.py")):
            source = path.read_text()
            if re.search(r'smartgw["\s]|systemctl|journalctl', source):
                for line, text in python_strings(ast.parse(source)):
                    yield f"{path.relative_to(REPO)}:{line}", text
    for path in sorted((REPO / "smartgw/features/dashboard/files").rglob("*.js")):
        if "vendor" not in path.parts:
            for text in javascript_texts(path.read_text()):
                yield str(path.relative_to(REPO)), text
    # The dashboard shows the runbook next to each problem.
    yield "problems.md", (REPO / "docs/reference/problems.md").read_text()
    notes = (REPO / "infra/helm/templates/NOTES.txt").read_text()
    yield "NOTES.txt", re.sub(r"\{\{.*?\}\}", UNKNOWN, notes)


def python_strings(node: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and text of each string, with `UNKNOWN` for its replacement fields."""
    if isinstance(node, ast.JoinedStr | ast.TemplateStr):
        yield node.lineno, "".join(map(_part_text, node.values))
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.lineno, re.sub(r"\{\w+\}|%[sd]", UNKNOWN, node.value)
    else:
        if isinstance(node, ast.List | ast.Tuple | ast.Call) and (words := _spawned_command(node)):
            yield node.lineno, f"`smartgw {' '.join(words)}`"
        for child in ast.iter_child_nodes(node):
            yield from python_strings(child)


def _spawned_command(node: ast.List | ast.Tuple | ast.Call) -> list[str]:
    """Return the literal words after `-m smartgw` in a list of arguments."""
    items = node.args if isinstance(node, ast.Call) else node.elts
    words = [str(item.value) if isinstance(item, ast.Constant) else "" for item in items]
    for index, pair in enumerate(pairwise(words)):
        if pair in (("-m", "smartgw"), ("-Pm", "smartgw")):
            return list(takewhile(bool, words[index + 2 :]))
    return []


def _part_text(part: ast.expr) -> str:
    """Return a part of an f- or t-string. A field named `option` or `flag` stands for options."""
    if isinstance(part, ast.Constant):
        return str(part.value)
    match part:
        case ast.FormattedValue(ast.Call(ast.Name("shell"), [ast.TemplateStr(parts)])):
            return "".join(map(_part_text, parts))
    assert isinstance(part, ast.FormattedValue | ast.Interpolation)
    return "" if re.search("option|flag", ast.unparse(part.value)) else UNKNOWN


def javascript_texts(source: str) -> Iterator[str]:
    """Yield the literal commands in a script, and those that its `command(...)` calls build."""
    for literal in re.findall(r'[^"`>\n]*smartgw [^"`<\n]*', source):
        yield re.sub(r"\$\{.*?\}", UNKNOWN, literal)
    for call in re.finditer(r'\bcommand\(\s*(?=")', source):
        words: list[str] = []
        optional: list[str] = []
        for tokens in _call_arguments(source[call.end() :]):
            if tokens[0] == "...":
                optional += [token.strip('"') for token in tokens if token.startswith('"--')]
            elif len(tokens) == 1 and tokens[0].startswith('"'):
                words.append(tokens[0].strip('"'))
            else:
                words.append(UNKNOWN)
        for option in ("", *optional):
            yield f"`smartgw {shlex.join(words)} {option}`"


def _call_arguments(source: str) -> Iterator[list[str]]:
    """Yield the tokens of each argument, given the source after a call's opening parenthesis."""
    depth = 0
    tokens: list[str] = []
    for match in _JS_TOKEN.finditer(source):
        token = match[0]
        depth += (token in "([{") - (token in ")]}")
        if depth < 0 or (depth == 0 and token == ","):
            if tokens:
                yield tokens
            if depth < 0:
                return
            tokens = []
        else:
            tokens.append(token)


def suggestions(text: str) -> Iterator[Suggestion]:
    """Yield the `smartgw` commands in a text. Examples and those after a colon are complete."""
    text = re.sub(r" \\\n\s*", " ", text).replace("...", UNKNOWN)
    for start in _START.finditer(text):
        before = text[: start.start()]
        command = text[start.end() :]
        if before.endswith("`"):
            command = " ".join(command.partition("`")[0].split())
        else:
            command = _PROSE.split(f" {command}")[0]
        if before.endswith('"'):
            command = command.partition('"')[0]
        if argv := [word.strip("'\"") for word in _WORD.findall(_END.split(command)[0])]:
            yield Suggestion(argv, complete=before.endswith((": ", "  ", "&& ")))


def systemd_units(text: str) -> list[str]:
    """Return the units in a text's systemd commands, without any instance name."""
    return re.findall(r"(?:systemctl [a-z-]+(?: --\w+)*|journalctl -f?u) '?([a-z][\w-]*@?)", text)
