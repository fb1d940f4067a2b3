"""Optional token prices per model, which put a cost into usage reports (contract 14.22)."""

from bisect import bisect_left
from typing import Final

ANY_MODEL: Final = "*"
"""The name of the price that applies to models without their own."""
COST_SCALE: Final = 10**12
"""Costs are integers in this fraction of the currency unit, so that sums are exact."""

ModelPrice = tuple[str, int, int, int]
"""A model, and the cost of one input, cached input and output token in 1/`COST_SCALE`."""


def find_price(prices: tuple[ModelPrice, ...], model: str) -> ModelPrice | None:
    """Return the price with exactly this name, or None."""
    index = bisect_left(prices, (model,))
    return prices[index] if index < len(prices) and prices[index][0] == model else None


def cost_of(price: ModelPrice, *, prompt: int, cached: int, output: int) -> int:
    """Return the cost of a call in 1/`COST_SCALE`. The `cached` tokens are part of `prompt`."""
    _, input_price, cached_price, output_price = price
    return (prompt - cached) * input_price + cached * cached_price + output * output_price
