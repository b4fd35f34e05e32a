"""Calls the handlers of server commands, and passes each the components that it declares.

A *component* is a node-wide object, such as the client registry.

A handler's first parameter is the `Call`, which holds the command's arguments and connection. Each further parameter is
annotated with the class of a component, and receives the node's instance of that class:

    def client_unpause(call: Call, pause: Pause) -> Reply: ...

A handler that waits for shards is a generator, whose first parameter is a `MultiStepCall`. It starts once the gate is
open, and again from the beginning if it raises SlotsMoved.

Signatures are read at startup, so a handler that needs an unknown component fails then, not when it is called.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, partial
from inspect import isgeneratorfunction
from typing import Any, get_type_hints

from respkv.commands.core.table import Spec, all_specs
from respkv.config.live import Live
from respkv.replies.errors import KnownError
from respkv.replies.reply import Reply
from respkv.server.clients.gate import Gate
from respkv.server.dispatch.call import Call, Later
from respkv.server.dispatch.multi_step import MultiStepCall
from respkv.server.dispatch.strict import SLOT_MAP_COMMANDS, is_strict, needs_cluster_support
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.server.routing import SlotRouter

Handler = Callable[..., Any]
_Bound = tuple[Callable[..., Reply | Later], tuple[object, ...]]


class Handlers:
    """The handlers of all server commands, bound to the components of one node.

    Raises TypeError if a handler needs a component that is not given.
    """

    def __init__(self, timekeeper: Timekeeper, components: Mapping[type, object]) -> None:
        self._timekeeper = timekeeper
        self._components: dict[type, object] = {Handlers: self, **components}
        self._bound: dict[Spec, _Bound] = {}
        for container in all_specs():
            for spec in (container, *container.subcommands.values()):
                if spec.kind == "server" and spec.fn is not None:
                    self._bound[spec] = self._bind(spec.fn)
                    if needs_cluster_support(spec):
                        needed = self._components[Live], timekeeper
                        self._bound[spec] = _run_unless_strict, (*needed, *self._bound[spec])

    def run(self, call: Call) -> Reply | Later:
        """Executes a server command. Raises RespError."""
        self._timekeeper.running = spec = call.spec
        handler, components = self._bound[spec]
        return handler(call, *components) if components else handler(call)

    def invoke(self, handler: Handler, call: Call) -> Reply | Later:
        """Calls a handler that is not in the command table, such as that of a DEBUG subcommand."""
        bound, components = self._bind(handler)
        return bound(call, *components)

    def _bind(self, handler: Handler) -> _Bound:
        """Returns the function to call, and its arguments after the `Call`."""
        try:
            components = tuple(self._components[needed] for needed in _component_classes(handler))
            if isgeneratorfunction(handler):
                return _start_steps, (self._components[SlotRouter], self._components[Gate], handler, components)
        except KeyError as missing:
            raise TypeError(f"{handler.__name__} needs {missing}; list it in ServerComponents") from None
        return handler, components


def _run_unless_strict(
    call: Call,
    live: Live,
    timekeeper: Timekeeper,
    handler: Callable[..., Reply | Later],
    components: tuple[object, ...],
) -> Reply | Later:
    if is_strict(live.config, call.session):
        if call.spec.name in SLOT_MAP_COMMANDS:
            timekeeper.stats.note_cluster_client(call.session.address)
        raise KnownError.CLUSTER_DISABLED.error()
    return handler(call, *components)


def _start_steps(call: Call, router: SlotRouter, gate: Gate, handler: Handler, components: tuple[object, ...]) -> Later:
    call = MultiStepCall.of(call, router, gate)
    return call.start(call.repeating(partial(handler, call, *components)))


@cache
def _component_classes(handler: Handler) -> tuple[type, ...]:
    """Returns the annotations of a handler's parameters after the `Call`."""
    return tuple(hint for name, hint in get_type_hints(handler).items() if name != "return")[1:]
