"""The last phase of `respkv import` from a running server: replays its writes, and reports the progress."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import Event
from typing import Final

from respkv.admin.client import Address, ClientError, is_transient
from respkv.admin.master import ReplicationState
from respkv.admin.transfer.live.following import Following
from respkv.admin.transfer.live.replication import Replication
from respkv.admin.transfer.source import CannotContinue, check_masters
from respkv.admin.transfer.target.tally import Tally, describe_skipped
from respkv.cli.status import human_bytes
from respkv.system import signals
from respkv.text.printable import counted, printable

_IDLE_S: Final = 0.02
_REPORT_INTERVAL_S: Final = 5.0
_COPY_TIMEOUT_S: Final = 60.0


@contextmanager
def reporting_progress(following: Following, tally: Tally) -> Iterator[None]:
    """Records in `tally` how many writes were followed, and adds the number of stale keys to an error."""
    tally.is_partial = True  # even if the snapshot was empty
    try:
        yield
    except ClientError as error:
        if following.stale_count:
            stale = f"{counted(following.stale_count, 'key')} could not be copied again and may be wrong or missing"
            error.args = (f"{stale}: {error}",)
        raise
    finally:
        tally.followed, tally.skipped = following.write_count, following.skip_count


@contextmanager
def ctrl_c() -> Iterator[Event]:
    """Yields an event that the first Ctrl-C sets. A second Ctrl-C raises KeyboardInterrupt as usual."""
    pressed = Event()

    def press(_number: int) -> None:
        handling.close()
        pressed.set()

    with ExitStack() as handling:
        handling.enter_context(signals.handle([signal.SIGINT], press))
        yield pressed


def follow(
    following: Following, replications: list[Replication], masters: dict[str, Address], stop_requested: Event
) -> None:
    """Replays the source's writes on the target and reports progress until `stop_requested` is set."""
    report_at = 0.0
    while not stop_requested.is_set():
        is_busy = following.advance()
        if time.monotonic() >= report_at:
            report_at = time.monotonic() + _REPORT_INTERVAL_S
            print(f"{describe_progress(following)}, {_describe_lag(following, replications, masters)}", flush=True)
        if not is_busy:
            time.sleep(_IDLE_S)


def finish(following: Following, replications: list[Replication], masters: dict[str, Address]) -> None:
    """Replays on the target every write that the source has executed so far."""
    check_masters(masters)
    _catch_up(following, replications)
    if len(replications) > 1:
        # A key that one master deleted before its final offset may have arrived at another after that one's.
        following.replays = False
        _catch_up(following, replications)
    check_masters(masters)


def _catch_up(following: Following, replications: list[Replication]) -> None:
    ends: dict[Replication, ReplicationState] = {}
    ids: list[bytes] = []
    copied_at = time.monotonic()
    while True:
        if ids != (current := [each.id for each in replications]):  # a failover may have discarded the old ends
            ids, ends = current, {each: each.master.waiting(partial(_final_state, each)) for each in replications}
        is_busy = following.advance()
        if not following.stale_count and all(
            each.consumed_offset >= end.offset and each.is_reading(end.id) for each, end in ends.items()
        ):
            return
        if not is_busy:
            time.sleep(_IDLE_S)
        if not (problem := following.copy_error or ("" if is_busy else _pause_reason(replications))):
            copied_at = time.monotonic()
        elif time.monotonic() - copied_at > _COPY_TIMEOUT_S:
            raise CannotContinue(problem)


def _final_state(replication: Replication) -> ReplicationState:
    replication.master.find()
    return replication.source_state()


def _pause_reason(replications: list[Replication]) -> str:
    return next(filter(None, (each.objection or each.link_error for each in replications)), "")


def describe_progress(following: Following) -> str:
    copied = f" ({counted(following.copy_count, 'key')} copied again)" if following.copy_count else ""
    return f"{counted(following.write_count, 'write')} followed{describe_skipped(following.skip_count)}{copied}"


def _describe_lag(following: Following, replications: list[Replication], masters: dict[str, Address]) -> str:
    """Describes how far the target is behind. Raises ClientError if the source has a master that is not followed."""
    try:
        check_masters(masters)
        if problem := next((each.master.problem for each in replications if each.master.problem), ""):
            return printable(problem)
        states = {each: each.source_state() for each in replications}
    except ClientError as error:
        if not is_transient(error):
            raise
        return printable(error)
    if following.stale_count:
        return f"{counted(following.stale_count, 'key')} missing: {following.copy_error}"
    missing = sum(max(0, state.offset - each.consumed_offset) for each, state in states.items())
    if reason := _pause_reason(replications):
        return f"paused with {human_bytes(missing)} missing: {printable(reason)}"
    if not all(each.is_reading(state.id) for each, state in states.items()):
        return "resuming after a failover or restart of the source"
    return f"{human_bytes(missing)} missing" if missing else "nothing is missing"
