"""How the gateway's API has one of its responses listed among the recent requests of an app."""

import json
from typing import NamedTuple


class AppRefusal(NamedTuple):
    """A request that the API has refused on behalf of an app, such as a wrong password.

    The API sends it in a response header, which the data path reads only on its connection to the
    API, and never passes on. The app's tenant can read every field.

    Attributes:
        reason: The value of the `Reason` that the app's own hostname would have responded with.
        cause, caller, retry_after: As in `FinishedRequest`.
    """

    tenant: str
    app_id: str
    reason: str
    cause: str
    caller: str
    retry_after: int


def encode_refusal(refusal: AppRefusal) -> str:
    """Return a header value, which consists of printable ASCII."""
    return json.dumps(refusal)


def decode_refusal(value: bytes) -> AppRefusal:
    """Return the refusal in a value from `encode_refusal`."""
    return AppRefusal(*json.loads(value))
