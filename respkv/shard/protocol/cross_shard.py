"""The internal operations and the stored intent of cross-shard transactions (`respkv.shard.cross_shard`).

A `Transaction` is the watched keys and the commands of a MULTI/EXEC.

| operation        | arguments                        | reply                                                          |
| ---------------- | -------------------------------- | -------------------------------------------------------------- |
| `CROSS_OP`       | a `Transaction` on any keys      | `[the shards that it used, EXEC's reply]`, or an error         |
| `STEP_OP`        | an encoded step, a command       | the step's result (`respkv.shard.cross_shard.steps`)           |
| `PARTICIPATE_OP` | none                             | none; it executes what the coordinator sends during a round    |
| `OUTCOME_OP`     | a shard's number                 | the id of the last committed round with that shard, or null    |
| `STAMPED_OP`     | a read-only `Transaction`        | `[applied log index, shard's time in ms, replies or size]`     |
| `VALIDATE_OP`    | that index and time, stored keys | 1 if no key has been written or has expired since, otherwise 0 |

If no key of a `STAMPED_OP` has changed after the index `Transaction.since`, its reply ends with a further element, 1.
"""

from __future__ import annotations

from typing import Final

import msgspec

from respkv.replies.reply import RespError
from respkv.shard.protocol.entry import Origin, Written

CROSS_OP: Final = b"\0cross"
STEP_OP: Final = b"\0step"
PARTICIPATE_OP: Final = b"\0participate"
OUTCOME_OP: Final = b"\0outcome"
STAMPED_OP: Final = b"\0stamped"
VALIDATE_OP: Final = b"\0validate"

COORDINATOR_SHARD: Final = 0

# The client's node resubmits a transaction that gets one of these replies. Clients never see them. The first can
# replace a script's own reply, so it ends with a line feed, which no error that a script returns contains.
NEEDS_COORDINATOR: Final = "CROSSSHARD the transaction uses keys of another shard\n"
SHARD_UNAVAILABLE: Final = "CROSSSHARD a shard of the transaction is unavailable"


def needs_coordinator() -> RespError:
    """The reply of a shard that has not applied a transaction because only shard 0's leader can execute it."""
    return RespError(NEEDS_COORDINATOR)


def asks_for_coordinator(reply: object) -> bool:
    """Whether `reply` is the error that `needs_coordinator` returns."""
    return type(reply) is RespError and reply.text == NEEDS_COORDINATOR


def shard_unavailable(cause: str = "") -> RespError:
    """The reply of a coordinator that has not applied a transaction because one of its shards cannot take part now."""
    return RespError(f"{SHARD_UNAVAILABLE}: {cause}" if cause else SHARD_UNAVAILABLE)


def unavailable_cause(error: RespError) -> str | None:
    """Returns the cause in an error from `shard_unavailable`, which may be empty. None for any other error."""
    text, _, cause = error.text.partition(": ")
    return cause if text == SHARD_UNAVAILABLE else None


def is_resubmitted(error: RespError) -> bool:
    """Whether the client's node submits a command again that has got `error`."""
    return asks_for_coordinator(error) or unavailable_cause(error) is not None


class Intent(msgspec.Struct, array_like=True, gc=False):
    """What a shard stores when it prepares a round, and applies if that round commits.

    Attributes:
        round: the id of the round.
        writes: the storage records that the round's commands wrote on this shard.
        origins: the clients blocked in BLPOP or a similar command that these writes unblock, with their replies.
    """

    round: int
    writes: Written
    origins: list[Origin]


encode_intent: Final = msgspec.msgpack.Encoder().encode
decode_intent: Final = msgspec.msgpack.Decoder(Intent).decode
