"""Ties cache entries to objects that do not support weak references, such as compiled ones."""


class Lifetime:
    """A key for a `WeakKeyDictionary`, which stands in for the only object that refers to it."""

    __slots__ = ("__weakref__",)
