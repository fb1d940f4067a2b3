"""Connects the keys feature to the gateway."""

from collections.abc import Iterable

from smartgw.control.api.operations import Bound
from smartgw.control.feature import Feature
from smartgw.features.keys.api import KeysApi
from smartgw.features.keys.records import KINDS
from smartgw.proxy.worker import topics
from smartgw.state.desired import Desired, StateDifference


class KeysFeature(Feature):
    """API keys."""

    kinds = KINDS

    def routes(self) -> Iterable[Bound]:
        return KeysApi(lambda: self.context.durable, self.context.audit).bounds

    def apply(self, state: Desired, changed: StateDifference) -> None:
        if changed.keys:
            keys = {key_id: state.api_key(key_id) for key_id in changed.keys}
            self.context.data_plane.publish(topics.API_KEYS, keys)
