"""Optional token prices per model, which put a cost into usage reports (contract 14.22)."""

from bisect import bisect_left
from collections.abc import Mapping
from typing import Final

from smartgw_hosts.protocol.ids import check_text

ANY_MODEL: Final = "*"
"""The name of the price that applies to models without their own."""
MAX_PRICES: Final = 1_000
MAX_PRICE: Final = 1_000_000
COST_SCALE: Final = 10**12
"""Costs are integers in this fraction of the currency unit, so that sums are exact."""
_PRICE_SCALE: Final = 10**6
_KINDS: Final = ("input", "cached", "output")

ModelPrice = tuple[str, int, int, int]
"""A model, and the cost of one input, cached input and output token in 1/`COST_SCALE`."""


def read_prices(value: object) -> tuple[ModelPrice, ...]:
    """Parse `llm.prices`, whose amounts are per million tokens.

    Returns:
        The prices, sorted by model.

    Raises:
        ValueError: The value is invalid.
    """
    if not isinstance(value, Mapping) or len(value) > MAX_PRICES:
        raise ValueError(f"llm: prices must be an object with at most {MAX_PRICES:,} models")
    try:
        return tuple(sorted(read_price(model, price) for model, price in value.items()))
    except ValueError as error:
        raise ValueError(f"llm: prices: {error}") from None


def read_price(model: object, price: object) -> ModelPrice:
    """Parse the price of one model. Raises ValueError."""
    name = check_text("the model name", model)
    if not isinstance(price, Mapping) or not {"input"} <= price.keys() <= {*_KINDS}:
        raise ValueError(f'the price of "{name}" needs input, and may have cached and output')
    cached = price.get("cached")
    return (
        name,
        _amount(name, "input", price["input"]),
        _amount(name, "cached", price["input"] if cached is None else cached),
        _amount(name, "output", price.get("output", 0)),
    )


def write_prices(prices: tuple[ModelPrice, ...]) -> dict[str, dict[str, float]]:
    """Return the JSON value that `read_prices` parses."""
    return {
        model: {kind: amount / _PRICE_SCALE for kind, amount in zip(_KINDS, amounts, strict=True)}
        for model, *amounts in prices
    }


def find_price(prices: tuple[ModelPrice, ...], model: str) -> ModelPrice | None:
    """Return the price with exactly this name, or None."""
    index = bisect_left(prices, (model,))
    return prices[index] if index < len(prices) and prices[index][0] == model else None


def cost_of(price: ModelPrice, *, prompt: int, cached: int, output: int) -> int:
    """Return the cost of a call in 1/`COST_SCALE`. The `cached` tokens are part of `prompt`."""
    _, input_price, cached_price, output_price = price
    return (prompt - cached) * input_price + cached * cached_price + output * output_price


def _amount(model: str, kind: str, value: object) -> int:
    if isinstance(value, int | float) and type(value) is not bool and 0 <= value <= MAX_PRICE:
        scaled = round(value * _PRICE_SCALE)
        if scaled / _PRICE_SCALE == value:
            return scaled
    raise ValueError(
        f'the {kind} price of "{model}" must be a number from 0 to {MAX_PRICE:,} with at most '
        "six decimals"
    )
