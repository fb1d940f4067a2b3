"""Connects the keys feature to the gateway."""

from collections.abc import Iterable

from smartgw.control.api.operations import Bound
from smartgw.control.feature import Feature
from smartgw.features.keys.api import KeysApi
from smartgw.features.keys.records import KINDS, changed_key_ids, get_api_key
from smartgw.proxy.worker import topics
from smartgw.state.desired import Desired, StateDifference


class KeysFeature(Feature):
    """API keys."""

    kinds = KINDS

    def routes(self) -> Iterable[Bound]:
        return KeysApi(lambda: self.context.durable, self.context.audit).bounds

    def apply(self, state: Desired, changed: StateDifference) -> None:
        if changed_key_ids(changed):
            keys = {key_id: get_api_key(state, key_id) for key_id in changed_key_ids(changed)}
            self.context.data_plane.publish(topics.API_KEYS, keys)
