"""Search indexes in RDB files, append-only files and replication streams."""

from __future__ import annotations

import io
from unittest.mock import Mock

import hiredis
import pytest

from respkv.admin.transfer import files
from respkv.admin.transfer.aof.replay import Part, convert
from respkv.admin.transfer.declarations import AUX_FIELD, FOREIGN_INDEXES, encode
from respkv.admin.transfer.rewriting import for_client
from respkv.admin.transfer.target.indexes import replay_index_change
from respkv.admin.transfer.target.unsupported import Unsupported
from respkv.keyspace.rdb import modules
from respkv.keyspace.rdb.strings import encode_length, encode_string
from respkv.resp.encoder import encode_commands
from respkv.search.declaring import parse_create

FT_INDEX0_ID = 0x7EDFE29DD7B1D000


def replayed(text: str, preamble: bytes = b"") -> tuple[list[files.Item], list[str]]:
    """The items and the report that an append-only file with these commands yields."""
    output, lines = io.BytesIO(), list[str]()
    unsupported = Unsupported(lines.append, skips=True)
    log = preamble + encode_commands([command.encode().split() for command in text.split(";")])
    convert([Part("log", log)], output, Mock(), Mock(), unsupported)
    unsupported.report()
    return list(files.read(output.getvalue())), lines


def test_the_replicated_forms_of_search_commands_are_replayed() -> None:
    (index, alias, key), lines = replayed(
        "FT._CREATEIFNX a SCHEMA x TAG; _FT._CREATEIFNX a SCHEMA other TAG; FT._ALTERIFNX a SCHEMA ADD y TEXT;"
        "FT.CREATE b SCHEMA x TAG; FT._ALIASADDIFNX old b; FT._ALIASADDIFNX new a; FT._ALIASDELIFX never; HSET k x 1;"
        "_FT._DROPINDEXIFX b _FORCEKEEPDOCS; FT._DROPIFX missing"
    )
    assert [field.name for field in parse_create(index.command).fields] == [b"x", b"y"]
    assert (alias.command, key.name, lines) == ((b"FT.ALIASADD", b"new", b"a"), b"k", [])


def test_an_unsupported_search_command_is_reported_and_harms_no_key() -> None:
    (key,), lines = replayed("SET a 1; FT._CREATEIFNX a SCHEMA x GEOSHAPE; FT.SYNUPDATE a group word")
    assert key.name == b"a"
    assert "skipping the search index 'a': ERR the field type GEOSHAPE is not supported" in lines[0]
    assert "FT.SYNUPDATE" in lines[1]


@pytest.mark.parametrize("count", [0, 1])
def test_indexes_in_an_unknown_format_are_unsupported(count: int) -> None:
    indexes = (b"\5" + encode_string(b"private format")) * count
    metadata = b"\xf7" + encode_length(FT_INDEX0_ID) + bytes((2, 1, 2, count)) + indexes + b"\0"
    (key,), lines = replayed("SET a 1", b"REDIS0011" + metadata + b"\xff" + bytes(8))
    assert (key.name, lines) == (b"a", [f"warning: skipping {FOREIGN_INDEXES}"] * count)


@pytest.mark.parametrize("count", [0, 1])
def test_the_data_that_another_module_keeps_outside_keys_is_unsupported(count: int) -> None:
    data = (b"\5" + encode_string(b"a library of triggers")) * count
    metadata = b"\xf7" + encode_length(modules.id_of("GearsType", 1)) + bytes((2, 1, 2, count)) + data + b"\0"
    _, lines = replayed("SET a 1", b"REDIS0011" + metadata + b"\xff" + bytes(8))
    assert lines == ["warning: skipping the data that the module type GearsType keeps outside keys"] * count


@pytest.mark.parametrize("value", [b"\xc1", encode((b"FT.CREATE",)), encode((b"SET", b"key", b"value"))])
def test_a_file_can_hold_no_other_command(value: bytes) -> None:
    output = io.BytesIO()
    files.Writer(output, aux={AUX_FIELD: value}).close()
    with pytest.raises(files.FileError):
        files.check(output.getvalue())


@pytest.mark.parametrize(("error", "count"), [("ERR Index already exists", 0), ("ERR GEO is not supported", 1)])
def test_a_followed_search_command_is_unsupported_if_it_fails(error: str, count: int) -> None:
    target = Mock(repeating=lambda action: action(), call=lambda *_: hiredis.ReplyError(error))
    assert bool(replay_index_change(target, for_client(b"FT._CREATEIFNX a SCHEMA x GEO".split()))) == count
