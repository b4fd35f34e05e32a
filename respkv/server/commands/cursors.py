"""FT.CURSOR."""

from __future__ import annotations

from respkv.commands.core.args import integer
from respkv.commands.core.table import command
from respkv.commands.search.headers import CheckAccess, with_header
from respkv.replies import errors
from respkv.replies.reply import OK, Reply, RespError
from respkv.server.clients.cursors import Cursor, Cursors
from respkv.server.dispatch.cursor_query import next_page
from respkv.server.dispatch.multi_step import MultiStepCall, Steps


@command(
    "FT.CURSOR",
    kind="server",
    arity=-4,
    flags="readonly noscript",
    group="search",
    since="8.0.0",
    routing="advances_cursor",
    summary="Read or delete a cursor of FT.AGGREGATE",
    complexity="O(N) for N rows",
    syntax="(action: READ | DEL | GC) index cursor-id [COUNT count]",
)
def ft_cursor(call: MultiStepCall, cursors: Cursors) -> Steps[Reply]:
    """As in Redis, the ID alone identifies the cursor."""
    action, cursor_id, options = call.args[1].upper(), _number(call.args[3], "Bad cursor ID"), call.args[4:]
    cursor = cursors.find(cursor_id, call.session.user.name)
    if action == b"GC":
        return 0  # timers have already removed the idle cursors
    if action == b"DEL":
        if cursor is None:
            raise errors.generic("Cursor does not exist")
        cursors.remove(cursor_id)
        return OK
    if action != b"READ":
        raise errors.generic("Unknown subcommand")
    if options and (len(options) != 2 or options[0].upper() != b"COUNT"):
        raise errors.generic("Unknown argument; FT.CURSOR READ takes only COUNT count")
    count = _number(options[1], "Bad value for COUNT") if options else 0
    if cursor is None:
        raise errors.generic(f"Cursor not found, id: {cursor_id}; it has ended, or belongs to another node or user")
    if cursor.is_busy:  # a client that retries after a timeout would otherwise skip the page of its first attempt
        raise errors.generic(f"Cursor {cursor_id} is being read by another connection")
    cursor.is_busy = True
    try:
        return (yield from _read(call, cursors, cursor_id, cursor, count))
    finally:
        cursor.is_busy = False


def _number(word: bytes, problem: str) -> int:
    try:
        if (number := integer(word)) >= 0:
            return number
    except RespError:
        pass
    raise errors.generic(problem)


def _read(call: MultiStepCall, cursors: Cursors, cursor_id: int, cursor: Cursor, count: int) -> Steps[Reply]:
    """A read that fails consumes no rows."""
    pages = cursor.pages
    cursors.touch(cursor_id)
    request = CheckAccess(cursor.index)
    probe = with_header([b"FT.AGGREGATE", cursor.index, b"*"], request)
    [reply] = yield from call.ask([(call.router.ownership.owning[0], probe)])
    if cursor.is_dropped() or errors.KnownError.of(reply) is errors.KnownError.NO_SUCH_INDEX:
        cursors.remove(cursor_id)
        raise errors.generic("The index was dropped while the cursor was idle")
    if not request.is_granted(reply):
        raise reply
    pages.count = count or pages.count
    page = yield from next_page(call, pages)
    if call.connection.closing:
        raise errors.try_again("the connection was closed before the read ended")
    if pages.is_last:
        cursors.remove(cursor_id)
        return [page, 0]
    pages.position += pages.count
    cursors.touch(cursor_id)
    return [page, cursor_id]
