"""Declares how ended sessions are stored in the shared state."""

from operator import attrgetter
from typing import Final

from smartgw.features.sign_in.data.sign_outs import SIGN_OUTS, SignOut
from smartgw.state.kinds import Kind

SIGN_OUTS_KIND: Final = Kind(
    prefix=SIGN_OUTS,
    model=SignOut,
    key=attrgetter("key"),
    describe=lambda _: "ended sessions",
    listed=lambda _: True,
    history="none",
    versioned=False,
    is_restored=lambda _: False,
)
