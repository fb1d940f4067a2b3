"""Connects a data plane's waiting requests to the control plane."""

from functools import partial
from typing import Final

from smartgw.proxy.worker.data_plane import LocalDataPlane
from smartgw.proxy.worker.topics import ChannelEvent, KeyedTopic, Stage, merge_into

APP_WANTED: Final = ChannelEvent[str]("app wanted")
"""Carries an app's ID, about once a second while requests wait for the app to wake."""
FAILED_WAKES: Final = KeyedTopic[bool]("failed wakes", Stage.FIRST, size=lambda _: 10)
"""The apps that have not woken in time."""


def install(plane: LocalDataPlane) -> None:
    wakes = plane.proxy.targets.waiter.wakes
    wakes.on_wanted = partial(plane.control.notify, APP_WANTED)
    plane.handlers.subscribe(FAILED_WAKES, partial(merge_into, wakes.failed))
