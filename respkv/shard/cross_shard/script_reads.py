"""Reports the keys that a participant reads for a script, for client-side caching (`respkv.server.events.changes`).

The coordinator cannot report them, because only the messages of a key's own leader are in order with its changes. A
participant knows neither the declared keys nor whether a script is running, so it reports every read that has a client
mark. Tracking a key again does no harm.
"""

from __future__ import annotations

from respkv.shard.cross_shard.steps import CopyIfSmall, CopyOut, Types, only_reads, step_of
from respkv.shard.protocol.cross_shard import STEP_OP
from respkv.shard.protocol.operations import keys_of
from respkv.shard.protocol.runs import BY_OP
from respkv.shard.state.script_calls import ScriptServer


def report_read(server: ScriptServer, command: list[bytes]) -> None:
    """Reports the keys of a command or step that a participant has executed, if it has a client mark and only reads."""
    if command[0] != BY_OP or not (mark := command[1][1:]) or not only_reads(command):
        return
    args = command[2:]
    if args[0] != STEP_OP:
        server.report_read(mark, keys_of(args))
    elif isinstance(step := step_of(args), CopyOut | CopyIfSmall | Types):
        server.report_read(mark, step.keys)
    elif len(args) > 2:
        server.report_read(mark, keys_of(args[2:]))
