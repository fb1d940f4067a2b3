"""Generates the spellings of protected paths that a lenient host accepts."""

import random
import re
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import quote, unquote_to_bytes

GUARDED = ("/admin", "/admin/users", "/login", "/api/v1/keys", "/Internal/Metrics")
GUARD = {"ip_filter": {"allow": ["10.0.0.0/8"]}}
RULES: dict[str, Any] = {
    "routes": [
        {"name": "open", "match": [{"prefix": "/"}]},
        {"name": "docs", "match": [{"prefix": "/docs"}, {"path": "/api/v1/{name}.json"}]},
        *(
            {"name": f"g{number}", "match": [{"path": path}], "plugins": [GUARD]}
            for number, path in enumerate(GUARDED)
        ),
    ]
}
WORDS = ("x", "docs", "a%20b", "caf%C3%A9", "A", "v1.json", "page;v=2", "100%25", "api", "~me")

_STEPS: tuple[Callable[[bytes], bytes], ...] = (
    unquote_to_bytes,
    lambda path: re.split(rb"[\0?#]", path)[0],
    lambda path: path.replace(b"\\", b"/"),
    lambda path: re.sub(rb";[^/]*", b"", path),
    lambda path: re.sub(rb"//+", b"/", path),
    lambda path: path[:-1] if len(path) > 1 and path.endswith(b"/") else path,
    bytes.lower,
)
"""Normalizations that a host may apply to a path after decoding it once."""


def resources(path: bytes) -> Iterator[bytes]:
    """Yield the path after each single normalization, then after all of them until stable."""
    yield re.sub(
        rb"^//+[^/]*", b"", unquote_to_bytes(path)
    )  # parsed as a URL, which may include a host
    for step in _STEPS:
        yield step(unquote_to_bytes(path))
    before = b""
    while path != before:
        before = path
        for step in _STEPS:
            path = step(path)
    yield path


def is_guarded(path: bytes) -> bool:
    """Return whether a host could interpret a path as a protected one."""
    exact = {guarded.encode() for guarded in GUARDED}
    *single_step_results, lax = resources(path)
    cased = {path.lower() for path in exact}
    return (
        not exact.isdisjoint(single_step_results[:-1])
        or single_step_results[-1] in cased
        or lax in cased
    )


def respell(path: str, rng: random.Random) -> str:
    """Return a random alternative spelling of a path."""
    for _ in range(rng.randrange(1, 5)):
        index = rng.randrange(len(path))
        letter = path[index]
        if letter == "%" or "%" in path[max(0, index - 2) : index]:
            continue
        code = f"%{ord(letter):02x}"
        slashes = ("//", "\\", "%2F", "%5c", ";x=1/", "/;/") if letter == "/" and index else ()
        replacements = (letter.swapcase(), code, quote(code), *slashes)
        path = path[:index] + rng.choice(replacements) + path[index + 1 :]
    start = rng.choice(("/", "/", "/", "//x/", "/%5cx/"))
    end = rng.choice(("", "", "/", ";a", "%2f", "//", "%00", "%3Fa/b", "%2523"))
    return start + path.lstrip("/") + end


def plain(rng: random.Random) -> str:
    """Return a path that no host could interpret as a protected one."""
    return "/" + "/".join(rng.choices(WORDS, k=rng.randrange(1, 5)))
