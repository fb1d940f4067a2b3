"""Hypothesis strategies for routes and requests."""

from hypothesis import strategies as st

PATHS = ("/", "/a", "/b", "/a/", "/a/b", "/{x}", "/a{x}", "/{x}b", "/{x}/b", "/a/{x}", "/{x}/{y}")
HOSTS = ("a.shop.example", "*.shop.example", "*.example")
TARGETS = ("/", "/a", "/ab", "/b", "/a/", "/a/b", "/x/b", "/a/b/c", "/x", "/%61", "/a%2Fb", "/a//b")
MATCHES = st.builds(
    lambda kind, path, extra: {kind: path, **extra},
    st.sampled_from(("path", "prefix")),
    st.sampled_from(PATHS),
    st.fixed_dictionaries(
        {},
        optional={
            "methods": st.sampled_from((["GET"], ["POST"], ["GET", "PUT"])),
            "hostnames": st.lists(st.sampled_from(HOSTS), min_size=1, max_size=2, unique=True),
            "headers": st.sampled_from(({"x": "1"}, {"x": None}, {"x": "*", "y": "1*"})),
            "query": st.sampled_from(({"q": "1"}, {"q": "*", "r": "2"})),
        },
    ),
)
ROUTES = st.lists(
    st.fixed_dictionaries(
        {"match": st.lists(MATCHES, min_size=1, max_size=2), "priority": st.sampled_from((0, 0, 1))}
    ),
    min_size=1,
    max_size=12,
)
REQUESTS = st.fixed_dictionaries(
    {
        "method": st.sampled_from(("GET", "HEAD", "POST")),
        "host": st.sampled_from(("a.shop.example", "b.shop.example", "a.example")),
        "target": st.builds(
            str.__add__, st.sampled_from(TARGETS), st.sampled_from(("", "?q=1", "?q=2&r=2"))
        ),
        "headers": st.dictionaries(st.sampled_from("xy"), st.sampled_from(("1", "12")), max_size=2),
    }
)
