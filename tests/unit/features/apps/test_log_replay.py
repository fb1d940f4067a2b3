"""`smartgw apps rules test --log` on a log that was copied with an editor or a shell."""

import pytest

from smartgw.cli.main import main


@pytest.mark.parametrize(
    ("encoding", "code", "message"),
    [("utf-8-sig", 0, "0 of 0 requests"), ("utf-16", 1, "save it as UTF-8")],
)
def test_a_log_is_read_like_any_other_file(tmp_path, capsys, encoding, code, message):
    (rules := tmp_path / "rules.json").write_text('{"routes": []}')
    (log := tmp_path / "access.log").write_text('{"app_id": "blog"}\r\n\r\n' * 2, encoding)
    assert main(["apps", "rules", "test", "shop", str(rules), "--log", str(log)]) == code
    assert message in "".join(capsys.readouterr())
