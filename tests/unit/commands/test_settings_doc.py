"""11.5: the configuration reference matches the settings model."""

import tomllib

from smartgw.base.settings.values import Section
from smartgw.commands.config import settings_model
from smartgw.commands.settings_doc import page
from tests.support.paths import REPO


def test_the_page_is_up_to_date() -> None:
    """docs/configuration.md matches the output of `python -m smartgw.commands.settings_doc`."""
    assert (REPO / "docs/configuration.md").read_text() == page()


def test_every_setting_is_described() -> None:
    """11.5: each setting has a description, which the page shows."""
    shown = page()
    for field in settings_model().model_fields.values():
        kind = field.annotation
        inner = kind if isinstance(kind, type) and issubclass(kind, Section) else None
        for setting in inner.model_fields.values() if inner else (field,):
            assert setting.description
            assert setting.description in shown


def test_minimal_example_is_valid() -> None:
    """11.5: the example at the top of the page is a valid configuration."""
    example = page().partition("```toml\n")[2].partition("```")[0]
    assert settings_model().model_validate(tomllib.loads(example)).cluster == "eu-1"
