from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.guides.reader import Operator, new_operator


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    with new_operator(tmp_path) as operator:
        yield operator
