"""How clients discover the commands of Redis's modules, and the refusal of those that respkv lacks."""

from __future__ import annotations

from tests.sim.cluster import Sim
from tests.support.replies import error, pairs
from tests.support.wire import Wire

UNSUPPORTED = """
FT.CONFIG FT.DICTADD FT.DICTDEL FT.DICTDUMP FT.PROFILE FT.SPELLCHECK
FT.SUGADD FT.SUGDEL FT.SUGGET FT.SUGLEN FT.SYNDUMP FT.SYNUPDATE _FT.DEBUG
"""


def test_module_list_hello_and_info_name_all_modules(sim: Sim, wire: Wire) -> None:
    client = sim.client("a", decode_responses=True)
    versions = {module["name"]: module["ver"] for module in client.module_list()}
    assert list(versions) == ["ReJSON", "search", "bf"]
    assert versions["search"] >= 20810  # what redisvl requires
    assert {module["name"]: module["ver"] for module in client.info("modules")["modules"]} == versions
    assert pairs(wire("HELLO"))[b"modules"] == wire("MODULE LIST")


def test_commands_are_listed_by_module_and_by_category(wire: Wire) -> None:
    for module, category, command in (
        ("ReJSON", "json", b"json.set"),
        ("search", "search", b"ft.search"),
        ("bf", "bloom", b"bf.add"),
    ):
        assert command in wire(f"COMMAND LIST FILTERBY MODULE {module}")
        assert command in wire(f"ACL CAT {category}")


def test_the_other_commands_of_the_modules_are_refused_by_name(wire: Wire) -> None:
    for name in UNSUPPORTED.split():
        refusal = f"ERR {name} is not supported by respkv"
        assert error(wire(f"{name.lower()} index")) == refusal
        assert refusal in error(wire(f"EVAL return(redis.call('{name}','index')) 0"))
        wire.send("MULTI", f"{name} index", "EXEC")
        _, queued, executed = wire.replies(3)
        assert (error(queued), error(executed).split()[0]) == (refusal, "EXECABORT")
    assert error(wire("FTP.GET")).startswith("ERR unknown command")
