"""The state of a call that creates a stored response or refers to one (contract 13.24)."""

from dataclasses import dataclass
from urllib.parse import quote

from smartgw.features.metering.data.id_rewriter import IdRewriter
from smartgw.features.metering.data.response_ids import Home


@dataclass(slots=True)
class StoredCall:
    """A call of the Responses API.

    Attributes:
        in_path: the request's path has the id. Otherwise its body may have one.
        client_id: the id as the client sent it, or empty.
        home: the only host that may get the call, or None if any host may.
        peer: the cluster of `home`, or None if this cluster serves the call.
        upstream_id: the host's own id, empty unless this gateway has verified `client_id`.
        rewriter: signs the ids in the host's response, or None.
    """

    in_path: bool = False
    client_id: str = ""
    home: Home | None = None
    peer: str | None = None
    upstream_id: str = ""
    rewriter: IdRewriter | None = None

    @property
    def body_changes(self) -> dict[str, object]:
        """The fields of the body that the host gets in place of the client's."""
        if self.in_path or not self.upstream_id:
            return {}
        return {"previous_response_id": self.upstream_id}

    def upstream_target(self, target: bytes) -> bytes:
        """Return the request target with the host's own id."""
        if not self.in_path or not self.upstream_id:
            return target
        path, question, query = target.partition(b"?")
        upstream_id = quote(self.upstream_id, safe="=:").encode()
        return path.replace(self.client_id.encode(), upstream_id) + question + query
