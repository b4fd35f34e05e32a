"""A request that a storage engine *rewrite* its data: replace every present file by one without dead records."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

NO_SPACE: Final = "the disk has no room for a copy of a data file; free some space"
CORRUPT: Final = "a data file is corrupt; wait until it is repaired"


@dataclass(slots=True)
class Rewrite:
    """The state of the request. It never ends if the engine is closed or fails first.

    Attributes:
        problem: why some of the files remain; empty if none does.
    """

    is_done: bool = False
    problem: str = ""

    def end(self, problem: str = "") -> None:
        self.is_done, self.problem = True, problem
