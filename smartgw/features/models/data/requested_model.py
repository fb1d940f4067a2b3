"""Determines which model a call requests.

Any input that two parsers could interpret differently is rejected. Otherwise a host might serve a
model that the caller is not allowed to use.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from smartgw.features.models.data.body_reader import BadCall, routing_error
from smartgw.features.models.data.held_body import HeldBody
from smartgw.features.models.data.layouts import is_routing, names_model
from smartgw_hosts.protocol.ids import check_text

MAX_PARTS: Final = 1_000
"""Maximum number of parts in a multipart form."""
_MAX_HEAD: Final = 8_192
"""Maximum size of a part's headers in bytes."""
_POINTER: Final = "/model"

_IDENTITY_ENCODINGS: Final = (b"7bit", b"8bit", b"binary")
"""Transfer encodings that leave the content unchanged (RFC 2045 6.2)."""

_OTHER_PARAMETERS = rb'(?:[ \t]*;[ \t]*[\w-]+=(?:[\w.+/-]+|"[\w.+/ -]*"))*'
_BOUNDARY = rb"[0-9A-Za-z'()+_,./:=?*-]"
_FORM = re.compile(
    rb'multipart/form-data%b[ \t]*;[ \t]*boundary=(?:(%b{1,70})|"((?:%b| ){0,69}%b)")%b[ \t;]*\Z'
    % (_OTHER_PARAMETERS, _BOUNDARY, _BOUNDARY, _BOUNDARY, _OTHER_PARAMETERS),
    re.IGNORECASE,
)
_OTHER_CHARSET = re.compile(
    rb'charset="?+(?!(?:utf-?8|(?:us-)?ascii|iso-8859-1|latin-?1|windows-1252)\b)', re.IGNORECASE
)
"""With a charset such as UTF-16 or UTF-7, a host would see different names than the gateway."""
_FIELD = re.compile(rb"([!-9;-~]+):[ \t]*([\t -~\x80-\xff]*)\Z")
_PARAMETER = rb'[ \t]*;[ \t]*([!-:<>-~]+)=(?:"((?:[^"\\]|\\.)*)"|([^";\\ \t]+))'
_PARAMETERS = re.compile(_PARAMETER)
_DISPOSITION = re.compile(rb"form-data((?:%b)*)[ \t]*\Z" % _PARAMETER, re.IGNORECASE)


def requested_model(call: HeldBody, content_type: bytes, default: str | None) -> str:
    """Return the model that a call names, or the default. Raises BadCall."""
    if not call.size:
        return _validate_model(default)
    if is_form(content_type):
        return _model_of_form(b"".join(call.parts), content_type, default)
    matches = [name for name in call.names if name.lower() == "model"]
    if not matches:
        return _validate_model(default)
    if matches != ["model"]:
        raise BadCall("`model` must appear once, in lowercase", _POINTER)
    return _validate_model(call.value("model"))


def is_form(content_type: bytes) -> bool:
    """Return whether a Content-Type denotes a multipart form (RFC 7578)."""
    return content_type.partition(b";")[0].strip(b" \t").lower() == b"multipart/form-data"


def with_model(call: HeldBody, model: str, *, add: bool) -> list[bytes]:
    """Replace the model in a body that `requested_model` has accepted.

    Args:
        add: whether to add the field if the body does not have it.
    """
    if not is_form(call.content_type):
        return call.with_fields({"model": model} if add or "model" in call.names else {})
    body = b"".join(call.parts)
    delimiter = _delimiter(call.content_type)
    for part in _parts(body, delimiter):
        if part.name == b"model":
            return call.spliced([(part.start, part.end, model.encode())])
    if not add:
        return call.parts
    first = body.find(delimiter)
    field = b'%b\r\nContent-Disposition: form-data; name="model"\r\n\r\n%b\r\n'
    return call.spliced([(first, first, field % (delimiter, model.encode()))])


def _delimiter(content_type: bytes) -> bytes:
    """Return the line that separates the parts of a form. Raises BadCall."""
    found = _FORM.match(content_type.strip(b" \t"))
    if found is not None:
        group = 1 if found[1] else 2
        rest = found.string[: found.start(group)] + found.string[found.end(group) :]
        # Some parsers search for "boundary" anywhere in the header.
        if rest.lower().count(b"boundary") == 1 and not _OTHER_CHARSET.search(rest):
            return b"--" + found[group]
    raise BadCall("the Content-Type header has no valid multipart boundary")


def _model_of_form(body: bytes, content_type: bytes, default: str | None) -> str:
    parts = list(_parts(body, _delimiter(content_type)))
    for part in parts:
        name = part.name.partition(b"[")[0].lower().decode(errors="replace")
        if is_routing(name) or name == "extra_body" or (name != "model" and names_model(name)):
            raise routing_error(name)
    matches = [part for part in parts if part.name.lower() == b"model"]
    if not matches:
        return _validate_model(default)
    if len(matches) > 1 or matches[0].is_file or matches[0].name != b"model":
        raise BadCall("`model` must appear once, in lowercase, and not as a file", _POINTER)
    return _validate_model(body[matches[0].start : matches[0].end].decode(errors="surrogateescape"))


def _validate_model(name: object) -> str:
    if name is None:
        raise BadCall("`model` is required", _POINTER)
    try:
        return check_text("`model`", name)
    except ValueError as error:
        raise BadCall(str(error), _POINTER) from None


class _Part(NamedTuple):
    """A part of a multipart form. `start` and `end` are the offsets of its value in the body."""

    name: bytes
    is_file: bool
    start: int
    end: int


def _parts(body: bytes, delimiter: bytes) -> Iterator[_Part]:
    """Yield the parts of a form (RFC 2046 5.1). `delimiter` may appear only between parts."""
    # Some clients write a line break before every delimiter, including the first.
    offset = 2 if body.startswith(b"\r\n") else 0
    if not body.startswith(delimiter, offset):
        offset = -1
    for _ in range(MAX_PARTS):
        if offset < 0:
            break
        start = offset + len(delimiter)
        if body[start : start + 7] in (b"--", b"--\n", b"--\r\n", b"--\r\n\r\n"):
            return
        offset = body.find(delimiter, start)
        split = body.find(b"\r\n\r\n", start, start + _MAX_HEAD)
        if not start < split <= offset - 6 or not body.startswith(b"\r\n", start):
            break
        part_info = _parse_part_headers(body[start + 2 : split])
        if part_info is None or body[offset - 2 : offset] != b"\r\n":
            break
        yield _Part(*part_info, split + 4, offset - 2)
    raise BadCall("the multipart form is malformed")


def _parse_part_headers(head: bytes) -> tuple[bytes, bool] | None:
    """Return a part's name and whether it is a file (RFC 7578 4.2), or None if ambiguous."""
    fields = [_FIELD.match(line) for line in head.split(b"\r\n")]
    values = {found[1].lower(): found[2] for found in fields if found is not None}
    found = _DISPOSITION.match(values.get(b"content-disposition", b""))
    encoding = values.get(b"content-transfer-encoding", b"binary").rstrip().lower()
    if found is None or len(values) < len(fields) or encoding not in _IDENTITY_ENCODINGS:
        return None
    pairs = [
        (name.lower(), quoted or unquoted)
        for name, quoted, unquoted in _PARAMETERS.findall(found[1])
    ]
    parameters = dict(pairs)
    names = [name for name in parameters if name.startswith(b"name")]
    if len(parameters) < len(pairs) or names != [b"name"] or b"\\" in parameters[b"name"]:
        return None
    return parameters[b"name"], any(name.startswith(b"filename") for name in parameters)
