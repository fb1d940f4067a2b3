"""The `--llm-*` options: one for each field of an app's `llm` settings (contract 14.10).

The options only convert text to JSON. The gateway validates the values.
"""

import argparse
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from smartgw.cli.errors import CommandError
from smartgw.cli.parser import argument, checked
from smartgw.features.apps.cli.prices import prices_by_model

_DEFAULT: Final = "default"


def _number(text: str) -> int | float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not math.isfinite(value):
        raise ValueError(f"{text!r} is not a number")
    return int(value) if value.is_integer() else value


def _named_number(text: str) -> tuple[str, int | float]:
    name, equals, value = text.rpartition("=")
    if not equals:
        raise ValueError(f"{text!r} is not NAME=NUMBER")
    return name, _number(value)


@dataclass(frozen=True, slots=True)
class _Option:
    """An option that takes one value, or NAME=NUMBER pairs if `parse` is None."""

    metavar: str
    parse: Callable[[str], object] | None
    help: str


_OPTIONS: Final = {
    "output": _Option("TOKENS", _number, "output cap for calls that set none"),
    "cap": _Option("FIELD", str, "field for that cap: max_tokens or max_completion_tokens"),
    "bytes_per_token": _Option("N", _number, "prompt bytes that are estimated as one token"),
    "weights": _Option("KIND=UNITS", parse=None, help="units per input, cached and output token"),
    "model": _Option("NAME", str, "model name to send to the hosts instead of the client's"),
    "paths": _Option(
        "OPERATION=UNITS",
        parse=None,
        help="more operations with a fixed price: 'POST /v1/audio/speech=500'",
    ),
    "prices": _Option(
        "MODEL:KIND=AMOUNT",
        parse=None,
        help="prices per million tokens: llama:input=0.15 llama:output=0.6",
    ),
}


def _argument(name: str, option: _Option) -> Any:
    flag = f"--llm-{name.replace('_', '-')}"
    parse = option.parse
    if parse is None:
        text = f"{option.help}; without values, the default"
        return argument(
            flag, nargs="*", metavar=option.metavar, type=checked(_named_number), help=text
        )
    return argument(
        flag,
        metavar=option.metavar,
        type=checked(lambda text: text if text == _DEFAULT else parse(text)),
        help=f'{option.help}, or "{_DEFAULT}"',
    )


LLM_ARGUMENTS: Final = tuple(_argument(name, option) for name, option in _OPTIONS.items())


def llm_changes(args: argparse.Namespace, app: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `llm` field with the given options applied, or nothing if there are none.

    Args:
        app: The app's record, including the other changes of the same command.

    Raises:
        CommandError: The app's protocol is not `llm`.
    """
    given = {name: getattr(args, f"llm_{name}") for name in _OPTIONS}
    given = {name: value for name, value in given.items() if value is not None}
    if not given:
        return {}
    if app.get("protocol") != "llm":
        raise CommandError("The --llm-* options apply only to LLM apps. Add --protocol llm.")
    llm = dict(app.get("llm") or {})
    for name, value in given.items():
        if value in (_DEFAULT, []):
            llm.pop(name, None)
        elif name == "prices":
            llm[name] = prices_by_model(value)
        else:
            llm[name] = dict(value) if isinstance(value, list) else value
    return {"llm": llm}
