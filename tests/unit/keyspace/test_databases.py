"""`Database` stands in for `Db` in every command, which the type checker cannot verify."""

from __future__ import annotations

import re
from inspect import Parameter, isfunction, signature
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

import respkv.commands
from respkv.keyspace.db import Database, Db
from respkv.keyspace.system import prefix_of
from respkv.shard.state import script_calls

FORWARDED = [
    name
    for name, member in vars(Database).items()
    if isfunction(member) and name not in ("__init__", "stored", "flush", "rename", "copy")
]


def test_a_database_has_every_member_that_commands_and_scripts_use() -> None:
    paths = [*Path(respkv.commands.__file__).parent.rglob("*.py"), Path(script_calls.__file__)]
    sources = [path.read_text() for path in paths]
    used = {
        name for source in sources for name in re.findall(r"(?<!keyspace\.)(?<!host\.)(?:\b|_)db\.([a-z]\w*)", source)
    }
    database = Database(MagicMock(), 1)
    assert len(used) > 30
    assert [name for name in used if not hasattr(database, name)] == []


@pytest.mark.parametrize("name", FORWARDED)
def test_a_database_prefixes_keys_and_forwards_other_arguments(name: str) -> None:
    expected_signature = signature(getattr(Db, name))
    assert signature(getattr(Database, name)) == expected_signature
    parameters = list(expected_signature.parameters.values())[1:]
    given: dict[str, Any] = {each.name: [b"k"] if each.name == "keys" else each.name.encode() for each in parameters}
    stored = given | {"key": prefix_of(3) + b"key", "keys": [prefix_of(3) + b"k"]}
    db = MagicMock()
    result = getattr(Database(db, 3), name)(**given)
    getattr(db, name).assert_called_once_with(
        *[stored[each.name] for each in parameters if each.kind is not Parameter.KEYWORD_ONLY],
        **{each.name: stored[each.name] for each in parameters if each.kind is Parameter.KEYWORD_ONLY},
    )
    assert result is (None if expected_signature.return_annotation == "None" else getattr(db, name).return_value)
