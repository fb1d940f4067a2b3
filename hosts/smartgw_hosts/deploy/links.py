"""Chooses the links on a home page that a deploy may follow.

Some apps delete or send something on a GET. Skipping a harmless link costs little, so a link must
look like the way to an ordinary page in every respect.
"""

import re
from html.parser import HTMLParser
from typing import Final
from urllib.parse import urljoin, urlsplit
from urllib.robotparser import RobotFileParser

MAX_LINKS: Final = 5
USER_AGENT: Final = "smartgw-deploy"
_PAGE: Final = re.compile(r"(?:/[a-z_-]{1,40}){1,2}(?:/|\.html?|\.php)?", re.IGNORECASE | re.ASCII)
"""An action usually names its object with a number, a query or a third segment."""
_ACTION: Final = re.compile(
    r"(?:log|sign)[_-]?(?:out|off)|delete|remove|destroy|purge|flush|unsubscribe|shutdown|reboot"
    r"|(?<![a-z])(?:add|approve|archive|backup|buy|cancel|clean|clear|close|complete|confirm|create"
    r"|cron|del|deploy|disable|done|drop|empty|enable|exit|export|generate|import|init|install|kill"
    r"|like|lock|migrate|new\b|next|off|on|open|pause|play|print|publish|quit|rebuild|refresh"
    r"|reindex|reject|reload|reset|restart|restore|run|scan|seed|send|set|skip|start|stop|sync|test"
    r"|toggle|trigger|unlock|update|vote|wipe)",
    re.IGNORECASE,
)
_ACTION_ATTRIBUTE: Final = re.compile(r"onclick|download|hx-.*|data-.*(?:method|confirm).*")


def site_target(href: str, host: str, page: str) -> str:
    """Return the path and query that a reference on a page leads to, or "" for another site."""
    try:
        url = urlsplit(urljoin(f"https://{host}{page}", href))
    except ValueError:
        return ""
    if url.scheme not in ("http", "https") or url.netloc.lower() != host.lower():
        return ""
    return (url.path or "/") + (f"?{url.query}" if url.query else "")


def page_links(html: str, host: str, page: str) -> list[str]:
    """Return the paths of the other ordinary pages that the page at `page` links to."""
    parser = _Anchors()
    parser.feed(html)
    targets = dict.fromkeys(site_target(href, host, page) for href in parser.hrefs)
    return [
        target
        for target in targets
        if target != page and _PAGE.fullmatch(target) and not _ACTION.search(target)
    ]


def allowed_links(links: list[str], robots_txt: str) -> list[str]:
    """Return the first few links that a site lets crawlers follow."""
    robots = RobotFileParser()
    try:
        robots.parse(robots_txt.splitlines())
    except ValueError:
        return []
    return [link for link in links if robots.can_fetch(USER_AGENT, link)][:MAX_LINKS]


class _Anchors(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.hrefs: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attrs}
        is_action = any(map(_ACTION_ATTRIBUTE.fullmatch, values)) or values.get("role") == "button"
        if tag == "a" and not is_action and "nofollow" not in values.get("rel", "").lower():
            self.hrefs.append(values.get("href", "").strip())
