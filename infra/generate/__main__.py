"""Regenerates the files that are derived from the code: `./run python -m infra.generate`."""

from infra.generate import api_types, chart_schema, dashboard_help, rules_schema
from infra.generate.pages import DOCS, PARTS, regenerate_page
from smartgw.features.apps.api.rules import AppRules


def main() -> None:
    """Regenerate all pages, the schemas, the types of API responses and the dashboard's help."""
    chart_schema.SCHEMA.write_text(chart_schema.schema())
    chart_schema.SHARED_SETTINGS.write_text(chart_schema.shared_settings())
    AppRules.schema_file.write_text(rules_schema.render())
    api_types.STUB.write_text(api_types.render())
    for page in PARTS:
        path = DOCS / page
        path.write_text(regenerate_page(page, path.read_text()))
    dashboard_help.HELP_FILE.write_text(dashboard_help.render())


if __name__ == "__main__":
    main()
