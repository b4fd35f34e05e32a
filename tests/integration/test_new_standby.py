"""A server with definitions of its own does not become a standby, whose flushes and updates would delete them."""

import pytest

from respkv.admin.backup.restoring import RestoreScope
from respkv.admin.backup.target import check_empty
from respkv.admin.client import Address, ClientError
from tests.support.running import respkv
from tests.support.wire import HOST, Wire

LIBRARY = b"#!lua name=own\nredis.register_function('own', function() return 1 end)"


def test_selected_definitions_are_refused_even_if_the_user_cannot_list_them(tmp_path):
    with respkv(tmp_path) as port, Wire(port) as wire:
        wire("ACL SETUSER follower on >secret ~* +@write +@transaction +get +exists +select +dbsize +scan +info")
        addresses = Address(HOST, port), Address(HOST, port, "secret", "follower")
        for address in addresses:
            check_empty(address, RestoreScope())
        wire([b"FUNCTION", b"LOAD", LIBRARY])
        wire("FT.CREATE own SCHEMA x TAG")
        for address in addresses:
            with pytest.raises(ClientError, match="function libraries of its own"):
                check_empty(address, RestoreScope(database=1))
            with pytest.raises(ClientError, match="search indexes of its own"):
                check_empty(address, RestoreScope(with_functions=False))
            check_empty(address, RestoreScope(database=1, with_functions=False))
