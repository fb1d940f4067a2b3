"""The levels of memory usage."""

from smartgw.transport.downstream.memory_levels import MemoryPressure


def test_memory_pressure_has_hysteresis() -> None:
    """Connections are rejected above 90% and accepted again below 80%."""
    pressure = MemoryPressure(1000)
    assert [pressure.update(size) for size in (899, 901, 850, 801, 799, 850)] == [
        *(False, True, True, True, False, False)
    ]


def test_requests_are_refused_after_connections() -> None:
    """New requests are rejected above 95% and accepted again below 90%."""
    pressure = MemoryPressure(1000)
    found = []
    for size in (499, 501, 940, 951, 910, 899, 940):
        pressure.update(size)
        found.append((pressure.near_limit, pressure.high, pressure.critical))
    assert found == [
        (False, False, False),
        (True, False, False),
        (True, True, False),
        (True, True, True),
        (True, True, True),
        (True, True, False),
        (True, True, False),
    ]
