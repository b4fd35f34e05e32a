"""numpy. Other modules import `np` from here, so that it is always loaded without threads."""

from __future__ import annotations

import os
from typing import Any

# OpenBLAS starts a thread for each core when numpy loads it, although respkv never calls it.
_was_set = "OPENBLAS_NUM_THREADS" in os.environ
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
try:
    import numpy as np
    from numpy.typing import NDArray
finally:
    if not _was_set:
        del os.environ["OPENBLAS_NUM_THREADS"]

__all__ = ["Array", "np"]

Array = NDArray[Any]
