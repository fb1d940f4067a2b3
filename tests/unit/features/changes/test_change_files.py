"""Which files of a directory `apply` reads. It would prune the records of a file that it missed."""

from codecs import BOM_UTF8
from unittest.mock import Mock

import pytest

from smartgw.client.errors import CommandError
from smartgw.features.changes.cli.files import ChangeFiles, read_references


@pytest.fixture
def folder(tmp_path):
    (path := tmp_path / "gateway").mkdir()
    (path / "shop.toml").write_text("[apps.shop]\n")
    return path


def apps(folder):
    return set(ChangeFiles([str(folder)])._document["apps"])


def test_capitals_marks_and_links_make_no_difference(folder, tmp_path):
    (folder / "blog.TOML").write_bytes(BOM_UTF8 + b"[apps.blog]\r\n")
    (common := tmp_path / "common").mkdir()
    (common / "wiki.Json").write_text('{"apps": {"wiki": {}}}')
    for link in (folder / "common", folder / "again", common / "loop"):
        link.symlink_to(common)
    assert apps(folder) == {"shop", "blog", "wiki"}


def test_the_other_files_of_a_repository_are_left_alone(folder):
    (folder / "README.md").write_text("apps: see below")
    (folder / "mkdocs.yml").write_text("site_name: docs\nplugins: []\n")
    (folder / "shop.yaml").write_text("apps:\n  shop: {}\n")
    assert apps(folder) == {"shop"}


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("blog.yaml", b"apps:\n  blog: {}\n", "blog.yaml: YAML is not supported"),
        ("blog.toml.txt", b"[apps.blog]\n", "remove .txt"),
        ("blog.toml", "[apps.blog]".encode("utf-16"), "blog.toml: not UTF-8"),
        ("blog.toml", b"a." * 15_000 + b"a = 1", "blog.toml: "),
    ],
    ids=["YAML", "Notepad", "UTF-16", "long key"],
)
def test_a_change_that_cannot_be_read_is_refused(folder, name, content, message):
    (folder / name).write_bytes(content)
    with pytest.raises(CommandError, match=message):
        apps(folder)


def test_a_broken_link_is_refused(folder):
    (folder / "common").symlink_to("missing")
    with pytest.raises(CommandError, match="common: No such file"):
        apps(folder)


def test_an_empty_file_prunes_nothing_without_force(folder):
    (folder / "blog.toml").write_text("")
    files, api = ChangeFiles([str(folder)]), Mock()
    api.request.return_value = Mock(status=200, detail=lambda _: None)
    with pytest.raises(CommandError, match=r"blog\.toml is empty"):
        files.send(api, manager="site", prune=True)
    assert not api.mock_calls
    files.send(api, manager="site")
    files.send(api, manager="site", prune=True, force=True)
    assert api.request.call_count == 2


def test_a_file_in_a_list_has_an_item_on_each_line(tmp_path):
    pem = "-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----\n"
    (tmp_path / "key.pem").write_text(pem)
    (tmp_path / "ips.txt").write_bytes(b"# CDN\r\n192.0.2.0/24\r\n\r\n2001:db8::/32\r\n")
    values = {"list": ["cloudflare", "@ips.txt", "@@at", "@key.pem"], "text": "@ips.txt"}
    read = read_references(values, tmp_path)
    assert read["list"] == ["cloudflare", "192.0.2.0/24", "2001:db8::/32", "@at", pem]
    assert read["text"].startswith("# CDN")


@pytest.mark.parametrize("text", ["", "# CDN\n\n"])
def test_a_file_without_items_does_not_empty_a_list(tmp_path, text):
    (tmp_path / "ips.txt").write_text(text)
    with pytest.raises(CommandError, match=r"ips\.txt has no items"):
        read_references({"list": ["@ips.txt"]}, tmp_path)
