"""A TLS stream reports the end of its input as a TCP transport does."""

import asyncio
from unittest.mock import Mock

from respkv.net.tls_stream import TlsStream


def test_a_protocol_that_has_paused_reading_learns_of_the_end_once_it_resumes() -> None:
    async def run() -> None:
        protocol = Mock()
        stream = TlsStream(Mock(is_closing=lambda: False), protocol, Mock(), Mock(), Mock())
        stream.pause_reading()
        stream.eof_received()
        protocol.eof_received.assert_not_called()
        stream.resume_reading()
        await asyncio.sleep(0)
        protocol.eof_received.assert_called_once()

    asyncio.run(run())
