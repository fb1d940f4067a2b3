"""The `[traces]` section of the settings."""

from pathlib import Path

import pytest
from pydantic import ValidationError

from smartgw.cli.config import load_config
from smartgw.settings.load import ConfigError
from smartgw.settings.sections.traces import TracesConfig


def test_the_collector_is_a_url() -> None:
    url = "https://otlp.example.com/v1/traces"
    assert TracesConfig(url=url).url == url


@pytest.mark.parametrize(
    "url", ["https://me:s3cret@otlp.example.com/", "https://otlp.example.com/?key=s3cret"]
)
def test_credentials_are_refused_without_being_repeated(url: str) -> None:
    with pytest.raises(ValidationError) as refused:
        TracesConfig(url=url)
    [error] = refused.value.errors(include_input=False)
    assert "OTEL_EXPORTER_OTLP_HEADERS" in error["ctx"]["fix"]
    assert "s3cret" not in str(error)


def test_a_misplaced_url_is_not_repeated_with_its_password(tmp_path: Path) -> None:
    path = tmp_path / "smartgw.toml"
    path.write_text('[traces]\nurl = "https://me:s3cret@otlp.example.com/"\n')
    with pytest.raises(ConfigError, match="config set") as refused:
        load_config(path, {})
    assert "s3cret" not in str(refused.value)
