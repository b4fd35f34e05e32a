"""Validates the schema of peer messages before they can change any state.

A peer that knows the cluster secret is trusted to be honest, but it may have bugs. A malformed message would otherwise
raise an exception in the middle of a state change, which is fatal, so one faulty node could stop all the others. Each
component that receives messages therefore declares a `Shape` per message kind and calls `require` first. `BadMessage`
only closes the link that delivered the message and logs one line.

A shape specifies types, lengths and ranges; it does not check that the content is true. Validation costs about a
microsecond per message, of which a loop iteration has a few, and less than 0.1 us per entry in a message.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec

Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
"""An index, term or count. The bound is far above any real value and well within the journal's fields."""
Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e12)]
"""A reading of a node's clock; never infinite or NaN."""

_BYTES: Final = (bytes,)


class BadMessage(ValueError):
    """A peer sent a message that no correct node sends. The receiver closes the link."""


class Shape(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The fields that start every message. A subclass per message kind adds the remaining fields in order."""

    kind: int
    shard: Count


def require(message: Any, shapes: Mapping[int, type[Shape]]) -> None:
    """Raises BadMessage unless `message`, a list that starts with its kind, has the shape of that kind."""
    shape = shapes.get(message[0])
    if shape is None:
        raise BadMessage(f"unknown kind {message[0]}")
    try:
        msgspec.convert(message, shape, builtin_types=_BYTES)
    except (msgspec.ValidationError, RecursionError) as error:
        raise BadMessage(f"{shape.__name__}: {error}") from None
