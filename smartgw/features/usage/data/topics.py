"""The topics on which the usage feature tells the workers what has been spent."""

from typing import Final

from smartgw.features.usage.data.spending import Spent
from smartgw.proxy.worker.topics import KeyedTopic, Stage, Topic

SPENDING: Final = KeyedTopic[Spent]("spending", Stage.AFTER_APPS, size=lambda spent: 40)
"""This month's spending by `Spender.id`."""
DELETIONS: Final = KeyedTopic[float]("tenant deletions", Stage.AFTER_APPS, size=lambda at: 20)
"""By name, the Unix time at which a tenant was last deleted this month."""
SPENDING_LOADED: Final = Topic[None]("spending loaded", Stage.COMPLETE)
"""Follows the first complete `SPENDING`."""
