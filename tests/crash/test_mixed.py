"""No combination of commands, settings and faults ends a node, hangs it or makes replicas differ."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.commands.core.table import find, resolve
from respkv.replies.reply import RespError
from tests.crash.harness import mixed
from tests.crash.harness.mixed_commands import EXCLUDED, Generator, specs


@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(len(mixed.TOPOLOGIES)))
def test_nodes_survive_a_mix_of_all_features(tmp_path: Path, seed: int) -> None:
    assert mixed.run(tmp_path, seed, seconds=5)["commands"]


def test_every_command_is_generated_with_an_accepted_number_of_arguments() -> None:
    generator, accepted = Generator("arity", [1]), set()
    for spec in specs() * 20:
        args = [word if isinstance(word, bytes) else word.encode() for word in generator.command(spec)]
        try:
            accepted.add(resolve(args))
        except RespError:
            continue
    assert [spec.name for spec in specs() if spec not in accepted and not spec.subcommands] == []
    assert all(find(name.encode()) for name in EXCLUDED)
