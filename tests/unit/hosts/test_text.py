"""Files and values as people save and type them."""

import io
from codecs import BOM_UTF8

import pytest

from smartgw_hosts import keyfile
from smartgw_hosts.containers.labels import parse_labels
from smartgw_hosts.protocol.addresses import split_url
from smartgw_hosts.spelling import parse_boolean
from smartgw_hosts.text import read_text, trusting

TEXT = "Köln\nsecret\n"


@pytest.mark.parametrize("mark", [b"", BOM_UTF8])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_marks_and_line_endings_make_no_difference(tmp_path, mark, ending):
    (path := tmp_path / "file").write_bytes(mark + TEXT.replace("\n", ending).encode())
    assert read_text(path) == TEXT


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize("one_line", [False, True])
def test_other_encodings_get_one_message_that_does_not_hold_the_text(encoding, one_line):
    with pytest.raises(OSError, match="not UTF-8 text; save it as UTF-8") as caught:
        read_text(io.BytesIO(TEXT.encode(encoding)), one_line=one_line)
    assert caught.value.__context__ is None


def test_a_line_is_read_without_the_rest():
    stream = io.BytesIO(BOM_UTF8 + b"one\r\ntwo")
    assert [read_text(stream, one_line=True) for _ in range(3)] == ["one\n", "two", ""]


def test_reading_stops_at_the_limit():
    assert read_text(io.BytesIO(b"x" * 10), 10) == "x" * 10
    stream = io.BytesIO(b"x" * 1000)
    with pytest.raises(OSError, match="larger than 10 bytes"):
        read_text(stream, 10)
    assert stream.tell() == 11


@pytest.mark.parametrize(
    ("encoding", "message"), [("utf-16", "save it as UTF-8"), ("utf-8", "no PEM certificates")]
)
def test_an_unusable_ca_file_names_the_cause(tmp_path, encoding, message):
    (path := tmp_path / "ca.pem").write_text("text", encoding)
    with pytest.raises(OSError, match=message):
        trusting(path)


def test_a_key_file_survives_an_editor_on_windows(tmp_path):
    key = keyfile.generate(path := tmp_path / "host.key")
    path.write_bytes(BOM_UTF8 + path.read_bytes().replace(b"\n", b" \r\n\r\n"))
    assert keyfile.load(path).public_key.text == key.public_key.text


def test_switches_have_the_usual_spellings_and_no_others():
    assert all(map(parse_boolean, ["true", "True\r", "YES", " on", "1"]))
    assert not any(map(parse_boolean, ["false", "No", "off\r", "0"]))
    for text in ("", "ture", "2"):
        with pytest.raises(ValueError, match="must be true or false"):
            parse_boolean(text)


def test_labels_take_the_same_forms_as_options():
    labels = {"app": "shop\r", "http2": "yes", "hostnames": "Müller.example.org., Straße.example"}
    (parsed,) = parse_labels({f"smartgw.{name}": text for name, text in labels.items()})
    assert (parsed.app, parsed.http2) == ("shop", True)
    assert parsed.hostnames == ("xn--mller-kva.example.org", "xn--strae-oqa.example")


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("HTTPS://Login_1.example", ("https", "login_1.example", 443, "")),
        ("http://[::1]:81/a?b", ("http", "::1", 81, "/a?b")),
        ("http://user@host", None),
        ("http://[fe80::1%eth0]", None),
        ("http://host/a b", None),
        ("host:80", None),
    ],
)
def test_urls_are_split(text, parts):
    assert split_url(text) == parts
