"""Server command handlers receive the components that their parameters are annotated with."""

from __future__ import annotations

from typing import Any, cast

import pytest

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.commands.core.table import COMMANDS
from respkv.replies.reply import OK, Reply
from respkv.server.dispatch import handlers as handlers_module
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.debug_flags import DebugFlags
from respkv.server.dispatch.handlers import Handlers
from respkv.server.metrics.stats import Stats
from respkv.server.metrics.timekeeper import Timekeeper
from tests.support.clock import stopped_clock


def test_a_handler_receives_only_the_components_that_it_declares(monkeypatch: pytest.MonkeyPatch) -> None:
    received: list[object] = []

    def handler(call: Call, flags: DebugFlags, stats: Stats) -> Reply:
        received.extend((call, flags, stats))
        return OK

    monkeypatch.setattr(handlers_module, "all_specs", list)
    stats, flags, unused = Stats(stopped_clock()), DebugFlags(), cast("Any", None)
    timekeeper = Timekeeper(stats, stopped_clock())
    handlers = Handlers(timekeeper, {Stats: stats, Timekeeper: timekeeper, DebugFlags: flags})
    call = Call(COMMANDS[b"DEBUG"], [], unused, unused, 0)
    assert handlers.invoke(handler, call) is OK
    assert received == [call, flags, stats]


def test_a_missing_component_is_reported_at_startup() -> None:
    with pytest.raises(TypeError, match=r"needs .* list it in ServerComponents"):
        Handlers(Timekeeper(Stats(stopped_clock()), stopped_clock()), {})
