"""The options that set `llm.prices` (contract 14.22). The gateway validates the amounts."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from smartgw.cli.errors import CommandError
from smartgw.cli.parser import argument, checked


def _amount(text: str) -> tuple[str, float]:
    kind, _, number = text.partition("=")
    try:
        amount = float(number)
    except ValueError:
        amount = math.nan
    if kind not in ("input", "cached", "output") or not math.isfinite(amount):
        raise ValueError(f"{text!r} is not input=AMOUNT, cached=AMOUNT or output=AMOUNT")
    return kind, amount


PRICE = argument(
    "--price",
    nargs="*",
    metavar="KIND=AMOUNT",
    type=checked(_amount),
    help="price of a million input, cached and output tokens; without values, no price",
)


def prices_by_model(amounts: Sequence[tuple[str, float]]) -> dict[str, dict[str, float]]:
    """Return `llm.prices` for amounts that are named MODEL:KIND. Raises CommandError."""
    prices: dict[str, dict[str, float]] = {}
    for name, amount in amounts:
        model, _, kind = name.rpartition(":")
        if not model:
            raise CommandError(f"{name!r} names no model; write MODEL:{kind}=AMOUNT")
        prices.setdefault(model, {})[kind] = amount
    return prices


def with_price(
    llm: Mapping[str, Any] | None, model: str, amounts: Sequence[tuple[str, float]]
) -> dict[str, Any]:
    """Return `llm` settings in which a model has this price, or none if `amounts` is empty."""
    settings = dict(llm or {})
    prices = dict(settings.get("prices", {}))
    prices.pop(model, None)
    if amounts:
        prices[model] = dict(amounts)
    return settings | {"prices": prices}
