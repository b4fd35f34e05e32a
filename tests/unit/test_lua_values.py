"""The conversion of command replies to Lua values."""

from types import SimpleNamespace

from respkv.replies.reply import ByProtocol
from respkv.scripting.values import lua_value


def test_a_script_gets_the_form_of_a_reply_for_its_protocol() -> None:
    lua = SimpleNamespace(table_from=lambda items: items)
    reply = [ByProtocol(b"1", [1, None])]
    assert (lua_value(lua, reply, 2), lua_value(lua, reply, 3)) == ([b"1"], [[1, None]])
