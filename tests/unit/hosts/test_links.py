"""Which of a home page's links a deploy follows."""

import pytest

from smartgw_hosts.deploy.links import MAX_LINKS, allowed_links, page_links

HOST = "shop.example.com"


@pytest.mark.parametrize(
    ("attributes", "path"),
    [
        ('href="/about"', "/about"),
        ('href="/news"', "/news"),
        ("href=pricing.html#plans", "/en/pricing.html"),
        ('class="menu" href="https://SHOP.example.com/docs/faq/"', "/docs/faq/"),
    ],
)
def test_links_to_ordinary_pages_are_followed_once(attributes, path):
    assert page_links(f"<a {attributes}>here</a>" * 2, HOST, "/en/") == [path]


@pytest.mark.parametrize(
    "attributes",
    [
        *(f'href="{path}"' for path in ("/logout", "/users/sign_out", "/deleteAll", "/light/on")),
        *(f'href="{path}"' for path in ("/backup", "/door/unlock", "/test-email", "/game/new")),
        *(f'href="{path}"' for path in ("/erledigt/7", "/notes?del=a", "/notes/milk/erledigt")),
        *(f'href="{url}"' for url in ("//other.example/a", "mailto:a@b", "#top", "http://[", "")),
        'href="/report.pdf"',
        'href="/caf\xe9"',
        'href="/account" data-turbo-method="delete"',
        'href="/account" onclick="return confirm()"',
        'href="/account" hx-post="/account"',
        'href="/account" rel="noopener nofollow"',
        "href",
    ],
)
def test_actions_files_and_other_sites_are_skipped(attributes):
    assert page_links(f"<a {attributes}>here</a>", HOST, "/") == []


def test_robots_txt_applies_before_the_limit():
    pages = [f"/{letter}" for letter in "abcdefgh"]
    assert allowed_links(pages, "<html>Not found") == pages[:MAX_LINKS]
    assert allowed_links(pages, "User-agent: *\nDisallow: /a") == pages[1 : 1 + MAX_LINKS]
    assert allowed_links(pages, "User-agent: smartgw-deploy\nDisallow: /") == []
