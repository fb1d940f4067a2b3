"""Dashboard sign-outs that the shared state does not have yet.

While it cannot be changed, this gateway refuses such a session, also after a restart, and keeps
trying to end it everywhere.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from pydantic import TypeAdapter

from smartgw.base.os.saved_value import SavedValue
from smartgw.control.api.authentication import LinkSession
from smartgw.control.context import Context
from smartgw.features.credentials.tokens.records import TokenRole, token_key
from smartgw.state.config_state import ConfigState, StateChange
from smartgw.state.interface import (
    BY_GATEWAY,
    ChangeRefused,
    Conflict,
    StateStore,
    StateUnavailable,
)

FILE_NAME: Final = "sign-outs.json"
_MAX_SESSIONS: Final = 1_000

type EndLinkSession = Callable[[ConfigState, LinkSession], StateChange]
"""Plans to end the session of a sign-in link."""


class EndedSession(NamedTuple):
    """A session whose user has signed out. Times are Unix seconds.

    Attributes:
        link_started: When a sign-in link's session began. None for single sign-on.
    """

    id: str
    expires: float
    link_started: float | None = None


_SESSIONS: Final = TypeAdapter(list[EndedSession])


class PendingSignOuts:
    """Keeps sign-outs in `state.dir` until they are stored."""

    def __init__(self, context: Context, end_link_session: EndLinkSession) -> None:
        self._context = context
        self._end_link_session = end_link_session
        self._file = SavedValue[list[EndedSession]](
            context.settings.state.file(FILE_NAME),
            "the pending sign-outs",
            default=[],
            decode=_SESSIONS.validate_json,
            encode=_SESSIONS.dump_json,
        )
        self._pending: dict[str, EndedSession] = {}
        # The gateway applies a change a moment after it is stored.
        self._stored: deque[str] = deque(maxlen=_MAX_SESSIONS)

    def __len__(self) -> int:
        return len(self._pending)

    def has_ended(self, session_id: str) -> bool:
        """Return whether a session's user has signed out at this gateway."""
        return session_id in self._pending or session_id in self._stored

    async def load(self) -> None:
        """Read the sign-outs that an earlier process could not store."""
        self._pending |= {each.id: each for each in await asyncio.to_thread(self._file.load)}

    async def add(self, session: EndedSession) -> None:
        """End a session at this gateway."""
        if len(self._pending) >= _MAX_SESSIONS:
            del self._pending[next(iter(self._pending))]
        self._pending[session.id] = session
        await self._save()

    async def store(self, store: StateStore, session: EndedSession) -> int:
        """End a session everywhere, and return the generation of the state that has that.

        Raises:
            StateUnavailable, ChangeRefused, Conflict: The sign-out stays pending.
        """
        if session.link_started is None:
            await store.delete(
                token_key(TokenRole.SESSION.full_name(session.id)), intent=BY_GATEWAY
            )
            generation = store.state.generation
        else:
            link = LinkSession(session.id, session.link_started)
            committed = await store.commit(
                lambda state: self._end_link_session(state, link), BY_GATEWAY
            )
            generation = committed.generation
        self._stored.append(session.id)
        self._pending.pop(session.id, None)
        await self._save()
        return generation

    async def retry(self) -> None:
        """Try to store the pending sign-outs."""
        store = self._context.store
        with suppress(StateUnavailable, ChangeRefused, Conflict):
            for session in [*self._pending.values()]:
                if session.expires <= time.time():
                    self._pending.pop(session.id, None)
                    await self._save()
                elif store is not None and store.live:
                    await self.store(store, session)

    async def close(self) -> None:
        """Leave the file to the next process."""
        await self._file.close()

    async def _save(self) -> None:
        self._file.save([*self._pending.values()])
        await self._file.flush(seconds=None)  # a restart must not bring the session back
