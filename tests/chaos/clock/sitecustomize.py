"""Gives every Python process on a machine the wall clock that the file `$CHAOS_CLOCK` controls."""

import os

from tests.support.clocks.stepped_clock import install

install(os.environ["CHAOS_CLOCK"])
