"""Which of a host's tunnels gets a new request. The clock is simulated."""

from tests.unit.transport.upstream.test_http2_resets import Wire, start_request


def test_a_tunnel_without_a_backlog_is_preferred_to_one_with_fewer_streams() -> None:
    wire = Wire()
    downloading, quiet = wire.tunnel(0), Wire().tunnel(0)
    download = start_request(downloading)
    start_request(quiet)
    start_request(quiet)
    wire.exchange_data()
    assert downloading.is_less_loaded_than(quiet)

    wire.server.send_response(download.number, [(b":status", b"200")])
    wire.server.send_data(download.number, bytes(16_384))
    wire.exchange_data()
    assert quiet.is_less_loaded_than(downloading)
    assert not downloading.is_less_loaded_than(quiet)

    wire.now += 1
    assert downloading.is_less_loaded_than(quiet)
    downloading.pause_writing()
    assert quiet.is_less_loaded_than(downloading)
