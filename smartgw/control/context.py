"""The services that are available to a feature."""

from __future__ import annotations

from typing import TYPE_CHECKING

from smartgw.control.api.services import ApiServices

if TYPE_CHECKING:
    from smartgw.control.api.application import Api
    from smartgw.control.credential_use import CredentialUse
    from smartgw.control.extensions import Extensions


class Context(ApiServices):
    """The services of a gateway. `control/core.py` creates, starts and stops them.

    Features use these services and subscribe to them, but never assign to them.
    """

    credential_use: CredentialUse

    # Available once all features have been created.
    api: Api
    extensions: Extensions
    """What the optional features provide."""
