"""How commands present API keys, and find one by its name, its ID or the full key."""

from typing import TYPE_CHECKING, Final

from smartgw.client.resource import Resource

if TYPE_CHECKING:
    from smartgw.client.api_types import KeyResource


def key_id(text: str) -> str:
    """Extract the ID from a full API key, so that the secret is never sent in a request.

    Any other text is returned unchanged.
    """
    return text.split("_")[1] if text.startswith("sgw_") else text


KEYS: Final[Resource[KeyResource]] = Resource(
    noun="API key",
    path="/api/v3/keys",
    key="keys",
    columns={
        "KEY": "id",
        "NAME": lambda key: key["labels"].get("name"),
        "APPS": "apps",
        "EXPIRES": lambda key: "revoked" if key["revoked_at"] else (key["expires"] or "never")[:10],
        "LAST USED": lambda key: (key["last_used"] or "never")[:10],
    },
    create_hint="smartgw api-keys create NAME --app APP",
    name_of=lambda key: key["labels"].get("name"),
    parse=key_id,
)
