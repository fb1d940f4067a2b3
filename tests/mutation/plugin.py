"""A pytest plugin that shortens each of the thousands of test runs that mutmut starts."""

from hypothesis import Phase, settings


def pytest_sessionstart() -> None:
    # Any failing example kills a mutant, so there is no need to search for the smallest.
    settings.register_profile("mutation", settings(), phases=[Phase.explicit, Phase.generate])
    settings.load_profile("mutation")
