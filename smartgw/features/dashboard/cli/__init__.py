"""Commands that open the web and terminal dashboards."""
