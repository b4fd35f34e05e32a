"""The former location of the names in `tests.support.worlds`."""

from tests.support.worlds import Broken, Client, Recorder, World, WorldNode, reads, writes

__all__ = ["Broken", "Client", "Recorder", "World", "WorldNode", "reads", "writes"]
