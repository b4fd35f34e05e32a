from __future__ import annotations

import pytest

from tests.unit.raft.world import World


@pytest.fixture
def make(tmp_path):
    """A factory for worlds of `world_class`, which are closed after the test."""
    made = []

    def build(*args, world_class=World, **options):
        made.append(world_class(tmp_path / str(len(made)), *args, **options))
        return made[-1]

    yield build
    for world in made:
        world.close()


@pytest.fixture
def world(make):
    """Three voters."""
    return make(3)


@pytest.fixture
def leader(world):
    """The first leader that `world` elects."""
    return world.leader()
