"""A client that connects before its node knows the users is logged in by its certificate once the node does."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from respkv.config import Config
from respkv.config.live import Live
from respkv.server.auth.access import Access
from respkv.system.clock import SYSTEM_CLOCK


@pytest.mark.parametrize("has_reset", [False, True])
def test_the_login_waits_for_the_users_unless_the_client_resets(has_reset: bool) -> None:
    connection, config = Mock(), Config(tls_auth_clients_user="CN", user=("alice on +@all",))
    connection.transport.get_extra_info("ssl_object").getpeercert.return_value = {
        "subject": [[("commonName", "alice")]]
    }
    access = Access(Live(config), {1: connection}, SYSTEM_CLOCK, subscriptions_of=lambda _: (), line_of=Mock())
    connection.session.id, connection.session.user, access.known = 1, access.initial_user(), False
    access.log_in_by_certificate(connection)
    connection.authenticated.assert_not_called()
    if has_reset:
        access.forget_certificate(connection)
    access.mark_known()
    assert [call.args[0].name for call in connection.authenticated.mock_calls] == ([] if has_reset else [b"alice"])
