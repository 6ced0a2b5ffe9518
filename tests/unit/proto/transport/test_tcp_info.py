"""The kernel's counters of a connection."""

import socket

from isles.proto.transport import tcp_info
from support.platforms import needs_linux


@needs_linux
def test_the_zeros_of_a_new_connection_count_but_not_those_of_gvisor(monkeypatch):
    def as_in_gvisor(*arguments, real=socket.socket.getsockopt):
        return real(*arguments)[:84].ljust(tcp_info.INFO_BYTES, b"\0")

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()),
        server.accept()[0] as accepted,
    ):
        assert tcp_info.count(accepted.fileno()) == (0, 0, 0)
        monkeypatch.setattr(socket.socket, "getsockopt", as_in_gvisor)
        assert tcp_info.count(accepted.fileno()) is None
