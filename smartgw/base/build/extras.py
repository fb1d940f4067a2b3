"""Says how to install a missing optional dependency."""

_HOST_EXTRAS = {"tunnel", "containers", "kubernetes", "terminal"}


def install_command(extras: str) -> str:
    """Return the command that installs `extras`, such as "gateway,embedded"."""
    role = "host" if set(extras.split(",")) <= _HOST_EXTRAS else "gateway"
    return f"./install --role {role} (in a clone or a release)"
