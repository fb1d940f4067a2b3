"""Connects the sign-in gate to a data plane."""

from functools import cache, partial

from smartgw.features.sign_in.data.sign_outs import SignOut
from smartgw.features.sign_in.data.topics import (
    ADMITS_PERSON,
    FIND_USER,
    LINK_APPS,
    SIGN_OUT_RECORDS,
    PersonQuery,
    UserHash,
    UserQuery,
)
from smartgw.proxy.worker.data_plane import LocalDataPlane
from smartgw.proxy.worker.topics import merge_into
lazy from smartgw.features.sign_in.data import passwords
lazy from smartgw.features.sign_in.data.gate import Gate
lazy from smartgw.features.sign_in.data.sessions import Sessions
lazy from smartgw.proxy.plugins.plugin import Plugin


def install(plane: LocalDataPlane) -> None:
    """Provide the gate, which is loaded when the first request needs it."""
    sign_outs: dict[str, SignOut] = {}
    plane.handlers.subscribe(SIGN_OUT_RECORDS, partial(merge_into, sign_outs))
    link_apps: dict[str, str] = {}
    plane.handlers.subscribe(LINK_APPS, partial(merge_into, link_apps))

    @cache
    def gate() -> Plugin:
        sessions = Sessions(plane, sign_outs, link_apps)
        plane.extensions.append(sessions)
        return Gate(plane.proxy, sessions)

    async def find_user(query: UserQuery) -> UserHash | None:
        return passwords.find_user(plane, query)

    async def admits_person(query: PersonQuery) -> bool:
        return passwords.admits_person(plane, query)

    plane.proxy.set_sign_in_gate(gate)
    plane.handlers.handle(FIND_USER, find_user)
    plane.handlers.handle(ADMITS_PERSON, admits_person)
