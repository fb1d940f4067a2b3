"""The host pool agrees with a simple model under any order of events."""

from tests.support.hosts.pool_machine import PoolMachine

TestPool = PoolMachine.TestCase
