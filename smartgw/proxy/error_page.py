"""The error page for browsers, which is written for a site's visitors."""

import html
import re
from collections.abc import Iterable

from smartgw.base.errors import ERROR_SPECS, Reason
from smartgw.base.wording import pluralize
from smartgw_hosts.http.syntax import split_header_list

# Limits on media types and parameters in an Accept header, well above what real clients send.
_MAX_MEDIA_TYPES, _MAX_PARAMETERS = 32, 8
_QUALITY = re.compile(rb"(?:0(?:\.[0-9]{0,3})?|1(?:\.0{0,3})?)\Z")
_HTML_TEMPLATE = """<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>{title}</title><style>
body{{font:16px/1.5 system-ui,sans-serif;max-width:36rem;margin:15vh auto;padding:0 1.5rem;\
color:#1c1e21;background:#fff}}
h1{{font-size:1.4rem}}code,small{{color:#5a6068}}
@media(prefers-color-scheme:dark){{body{{color:#e6e8eb;background:#16181c}}\
code,small{{color:#9aa1aa}}}}
</style></head><body><h1>{summary}</h1><p>{advice}</p>
<p><small>Error: <code>{status} {reason}</code><br>
Request ID: <code>{request_id}</code></small></p></body></html>
"""
_CONTACT_OWNER = "If you think this is a mistake, contact the site's owner."
_RETRY_CAREFULLY = (
    "Try again in a few minutes. If you just submitted a form, first check whether it was received."
)
_PAGES_BY_STATUS = {
    308: ("This page needs a secure connection.", "Open the same address with https://."),
    400: ("This site could not handle your request.", "Check the address and try again."),
    401: ("You need to sign in to see this page.", "Sign in, or ask the site's owner for access."),
    403: ("You do not have access to this page.", _CONTACT_OWNER),
    404: ("This page was not found.", "Check the address, or go to the site's home page."),
    408: ("Your request took too long to arrive.", "Check your connection and try again."),
    413: ("What you sent is too large.", "Go back and try again with a smaller file."),
    421: ("This page could not be loaded.", "Reload the page, or restart your browser."),
    429: ("You have made too many requests.", "Wait a moment and try again."),
    431: ("Your browser sent too much data.", "Clear your cookies for this site and try again."),
    500: ("This site is not working right now.", _RETRY_CAREFULLY),
    503: ("This site is temporarily unavailable.", "Try again in a few minutes."),
    504: ("This site took too long to respond.", _RETRY_CAREFULLY),
}
"""What happened and what a visitor can do. Other statuses use the page for 400 or 500."""
_PAGES_BY_REASON = {
    # A pending domain gets this page too, so that visitors cannot tell which names are claimed.
    Reason.UNKNOWN_HOST: (
        "There is no site at this address yet.",
        "If the site is new, try again later. If this is your domain, finish setting it up with "
        "your provider.",
    ),
    Reason.APP_SUSPENDED: ("This site is currently unavailable.", _CONTACT_OWNER),
    Reason.DOMAIN_PAUSED: ("This site is currently unavailable.", _CONTACT_OWNER),
    Reason.APP_STARTING: ("This site is starting.", "It will be ready in a moment."),
    Reason.APP_RETIRED: ("This site is no longer available.", _CONTACT_OWNER),
}


def visitor_page(reason: Reason, request_id: str, retry_after: int) -> str:
    """Return the HTML page for an error. `retry_after` is in seconds, or 0 if it is unknown."""
    spec = ERROR_SPECS[reason]
    summary, advice = (
        _PAGES_BY_REASON.get(reason)
        or _PAGES_BY_STATUS.get(spec.status)
        or _PAGES_BY_STATUS[500 if spec.status >= 500 else 400]
    )
    return _HTML_TEMPLATE.format(
        status=spec.status,
        title="Starting" if reason is Reason.APP_STARTING else f"{spec.status} {spec.phrase}",
        reason=reason.value,
        summary=summary,
        advice=f"Try again in {pluralize(retry_after, 'second')}." if retry_after else advice,
        request_id=html.escape(request_id),
    )


def wants_html(accept: bytes | None) -> bool:
    """Return whether a client with this Accept header prefers HTML to JSON.

    Browsers list text/html, while API clients send */*, JSON or no header.
    """
    accept = (accept or b"").lower()
    if b"html" not in accept:
        return False
    best_weight, prefers_html = 0.0, False
    for choice in split_header_list(accept, _MAX_MEDIA_TYPES):
        media_type, *parameters = split_header_list(choice, _MAX_PARAMETERS, b";")
        is_html = media_type in (b"text/html", b"application/xhtml+xml")
        weight = _weight(parameters)
        if (is_html or media_type.endswith(b"json")) and weight > best_weight:
            best_weight, prefers_html = weight, is_html
    return prefers_html


def _weight(parameters: Iterable[bytes]) -> float:
    """Return the quality value of a media type (RFC 9110 12.4.2), or 0 if it is invalid."""
    for parameter in parameters:
        if parameter.startswith(b"q="):
            return float(parameter[2:]) if _QUALITY.match(parameter[2:]) else 0.0
    return 1.0
