"""The interface between the gateway and its features."""


class Feature:
    """A part of the gateway that lives in one folder of `smartgw/features`.

    Every member has a default, so a feature defines only what it needs.
    """
