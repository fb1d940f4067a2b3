"""The base class of plugins, as far as routes need to know them."""


class PluginEntry:
    """One entry of a list of plugins. Each plugin derives from it.

    Attributes:
        name: the name of the plugin, such as `headers`.
        text: the entry as canonical JSON. Entries with equal text are the same guard (15.7).
        guard: it may refuse a request.
        rewrites: it may change the path of a request.
        advice: a note about a setting that is valid but probably unintended, or empty.
    """

    guard: bool = False
    rewrites: bool = False
    advice: str = ""

    def __init__(self, name: str, text: str) -> None:
        self.name = name
        self.text = text
