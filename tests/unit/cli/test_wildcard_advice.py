"""Tests that the commands suggested for a wildcard domain can be typed as they are."""

import pytest

from smartgw.cli.main import main
from smartgw.features.domains.cli import _instructions


def test_an_unrenewed_upload_named_after_a_wildcard_explains_the_options(capsys):
    files = ["--certificate", "a.pem", "--key", "a.key"]
    with pytest.raises(SystemExit):
        main(["certs", "upload", "*.example.org", *files, "--no-renew"])
    assert "add --hostname '*.example.org'" in capsys.readouterr().err


def test_the_suggested_command_quotes_a_wildcard():
    record = {"type": "CNAME", "host": "*", "value": "x.example.com", "text": "", "required": True}
    record["verified"] = False
    claim = {
        "domain": "*.example.org",
        "zone": "example.org",
        "status": {"live": False, "reason": "no_record"},
        "records": [record],
    }
    text = "\n".join(_instructions([claim], show_all=False))
    assert "smartgw domains show '*.example.org'" in text
