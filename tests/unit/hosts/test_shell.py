"""A printed command gives the shell exactly the values that it was made from."""

import shlex
from pathlib import Path

import pytest

from smartgw_hosts.shell import shell


@pytest.mark.parametrize("name", ["shop", "my shop", "*.example.org", "a;b", "$(id)", "it's", ""])
def test_a_value_is_one_word(name):
    assert shlex.split(shell(t"smartgw apps show {name}")) == ["smartgw", "apps", "show", name]


def test_lists_and_nested_templates_are_more_words():
    option = t" --dir {Path('/srv/my gateway')}"
    command = shell(t"smartgw gateways remove {['gw-1', 'a b']}{option}{t''}")
    assert command == "smartgw gateways remove gw-1 'a b' --dir '/srv/my gateway'"
