"""Calls the handlers of server commands, and passes each the components that it declares.

A *component* is a node-wide object, such as the client registry.

A handler's first parameter is the `Call`, which holds the command's arguments and connection. Each further parameter is
annotated with the class of a component, and receives the node's instance of that class:

    def client_unpause(call: Call, pause: Pause) -> Reply: ...

Signatures are read at startup, so a handler that needs an unknown component fails then, not when it is called.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import get_type_hints

from respkv.commands.core.table import Spec, all_specs
from respkv.reply import Reply
from respkv.server.dispatch.call import Call, Later
from respkv.server.metrics.timekeeper import Timekeeper

Handler = Callable[..., Reply | Later]


class Handlers:
    """The handlers of all server commands, bound to the components of one node.

    Raises TypeError if a handler needs a component that is not given.
    """

    def __init__(self, timekeeper: Timekeeper, components: Mapping[type, object]) -> None:
        self._timekeeper = timekeeper
        self._components: dict[type, object] = {Handlers: self, **components}
        self._bound: dict[Spec, tuple[Handler, tuple[object, ...]]] = {}
        for container in all_specs():
            for spec in (container, *container.subcommands.values()):
                if spec.kind == "server" and spec.fn is not None:
                    self._bound[spec] = spec.fn, self._components_of(spec.fn)

    def run(self, call: Call) -> Reply | Later:
        """Executes a server command. Raises RespError."""
        self._timekeeper.running = spec = call.spec
        handler, components = self._bound[spec]
        return handler(call, *components) if components else handler(call)

    def invoke(self, handler: Handler, call: Call) -> Reply | Later:
        """Calls a handler that is not in the command table, such as that of a DEBUG subcommand."""
        return handler(call, *self._components_of(handler))

    def _components_of(self, handler: Handler) -> tuple[object, ...]:
        try:
            return tuple(self._components[needed] for needed in _component_classes(handler))
        except KeyError as missing:
            raise TypeError(f"{handler.__name__} needs {missing}; list it in ServerComponents") from None


@cache
def _component_classes(handler: Handler) -> tuple[type, ...]:
    """Returns the annotations of a handler's parameters after the `Call`."""
    return tuple(hint for name, hint in get_type_hints(handler).items() if name != "return")[1:]
