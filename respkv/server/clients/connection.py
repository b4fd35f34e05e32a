"""A client's connection: bytes in, commands run in order, replies out in order.

What one readable event brings waits for the turn if it is short. `respkv.server.clients.pipeline` runs the commands, in
pieces if there are many. What is answered at once is written at once; otherwise it waits in line as a `Burst`, and is
written, with those behind it, when its last reply has come.

Back-pressure: reading stops while the client does not take its replies, and while it has too much under way.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from typing import TYPE_CHECKING, Any, cast

from respkv import errors
from respkv.acl.user import User
from respkv.raft.group import Clock
from respkv.resp.encoder import encode
from respkv.resp.limits import ProtocolError
from respkv.resp.parser import Parser
from respkv.server.limits.fairness import FOREVER
from respkv.server.session.bursts import Burst, Pushed, Singles
from respkv.server.session.session import HEARD, Session
from respkv.server.session.sockets import address_of, hang_up, keep_alive
from respkv.system import platform

if TYPE_CHECKING:
    from respkv.server.server import Server

BURST_COMMANDS = 512
OPEN_BURSTS_MAX = 64
OPEN_BYTES_MAX = 1 << 20
PIECES_MAX = 2  # of a long pipeline that wait to be run
WRITE_BUFFER_BYTES = 1 << 20
SHORT_BYTES = 4096  # what is longer is run at once

# Why all commands of a client go through dispatch (`Connection.dispatch_all`); `respkv.server.server` has the reasons
# that concern every client.
RESTRICTED, SUBSCRIBED, TRACKED, MUTED, IN_TRANSACTION, ELSEWHERE = (1 << bit for bit in range(8, 14))
_OF_THE_SESSION = RESTRICTED | SUBSCRIBED | TRACKED | MUTED | IN_TRANSACTION | ELSEWHERE


class Connection(asyncio.Protocol):
    """One client. Created by the listeners; `cluster_view` says which door."""

    def __init__(self, server: Server, cluster_view: bool) -> None:
        self.server = server
        access = server.access
        self.session: Session = Session(cluster_view=cluster_view, user=access.newcomer(), authenticated=access.open)
        self.dispatch_reasons = server.dispatch_reasons
        self.waiting: deque[Burst | Singles | Pushed] = deque()
        self.closing = self.held = self.listens = False
        self.flush_scheduled = False
        self.protocol_error: str | None = None
        self.parser = Parser(server.limits, authenticated=self.session.authenticated)
        self.chunk = b""  # waits to be run, in this turn
        self.transport: asyncio.Transport | None = None
        self.direct_fd = -1  # to write to; -1 if only the transport can
        self._backlog: list[list[bytes]] = []
        self.half_closed = False  # the client has closed its side, and has still replies to get
        self.open_bytes = 0
        self.reading = True
        self._running = False  # commands are being run, of which some may still be to come
        self._put_off = False  # others have their turn (`respkv.server.limits.fairness`)
        self._write_blocked = False
        self.update_reasons()

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast("asyncio.Transport", transport)
        session = self.session
        here = transport.get_extra_info("sockname")
        session.is_unix = not isinstance(here, tuple)
        there = here if session.is_unix else transport.get_extra_info("peername")  # a path is the only one there is
        session.address, session.local_address = address_of(there), address_of(here)
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        session.is_tls = transport.get_extra_info("sslcontext") is not None
        self.direct_fd = -1 if session.is_tls else self.fd
        keep_alive(transport.get_extra_info("socket"), self.server.config.config.tcp_keepalive_s)
        access = self.server.access
        # Since it was made a turn has passed, or a TLS handshake: much may have changed.
        self.dispatch_reasons = self.server.dispatch_reasons
        session.user, session.logged_in = access.newcomer(), access.open
        self.permissions_changed()
        refusal = self.server.admit(self)
        if refusal is not None:
            transport.write(encode(refusal, 2))
            transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.chunk:
            self.server.runner.run_arrived()
        self.server.traffic.gone(self.socket)
        self.transport = None
        self.closing = True
        self._backlog.clear()
        self.server.forget(self)

    def data_received(self, data: bytes) -> None:
        runner = self.server.runner
        if self.chunk:
            runner.run_arrived()
        if not runner.arrived:
            self.server.wake()
        self.chunk = data
        runner.arrived.append(self)
        if len(data) > SHORT_BYTES:
            runner.run_arrived()

    def parse(self, data: bytes) -> list[list[bytes]]:
        """The commands that are complete with `data`, which one read has brought."""
        if self.closing:
            return []
        try:
            return self.parser.feed(data)
        except ProtocolError as error:
            self.protocol_error = error.text
            return error.commands

    def take(self, commands: list[list[bytes]], size: int) -> None:
        """Runs what one read of `size` bytes has brought, or puts it off."""
        if self.closing:
            return
        self.run(commands, size)
        if self.protocol_error is not None and not self._backlog:
            self._end_with_protocol_error()

    def run(self, commands: list[list[bytes]], size: int) -> None:
        """Runs what one read has brought, `size` bytes on the wire; what cannot be run yet is put off."""
        stats = self.server.stats
        stats.reads += 1
        stats.commands += len(commands)
        if self._backlog or not self.reading:
            self._backlog += commands
            if self.listens and len(self._backlog) > BURST_COMMANDS and self.transport is not None:
                self.transport.pause_reading()
        elif commands:
            self._execute(commands, size)
            self._go_on()

    def eof_received(self) -> bool:
        """A client that closes its side still gets the replies of what it sent."""
        if self.chunk:
            self.server.runner.run_arrived()
            self.server.send_posted()
        if self.session.id in self.server.blocked:  # nobody is there any more to whom something could be given
            return False
        self.half_closed = bool(self.waiting or self._backlog)
        return self.half_closed

    def pause_writing(self) -> None:
        self._write_blocked = True
        self.pause()

    def resume_writing(self) -> None:
        self._write_blocked = False
        self._continue()

    # -- running commands

    def _execute(self, commands: list[list[bytes]], size: int) -> None:
        """Runs commands in pieces, as long as the client takes what is written in between and has a share left."""
        shares, one = self.server.shares, len(commands) == 1
        began_at = 0.0 if one else Clock.now()
        until = FOREVER if one else shares.until(began_at)
        self._running = True
        try:
            while commands and not (self._write_blocked or self.closing or self.held):
                if not one and Clock.now() >= until:
                    self._put_off = True
                    shares.put_off(self)
                    break
                piece_size = size * BURST_COMMANDS // max(len(commands), BURST_COMMANDS)
                rest = self.server.runner.run(self, commands[:BURST_COMMANDS], piece_size, until)
                commands = rest + commands[BURST_COMMANDS:]
                if not commands or (rest and self.waiting) or self._has_many_to_run():
                    break
                self.server.send_posted()
        finally:
            self._running = False
            if not one:
                shares.spent_s += Clock.now() - began_at
        if commands and not self.closing:
            self._backlog = commands
            self.pause()
        elif not self.waiting and (self.closing or (self.half_closed and self.protocol_error is None)):
            self._close()

    def _has_many_to_run(self) -> bool:
        """Whether so many commands of a long pipeline wait to be run that what others send should come next."""
        waiting = self.waiting
        return len(waiting) >= PIECES_MAX and isinstance(last := waiting[-1], Burst) and last.replies[-1:] == [b""]

    def line_up(self, burst: Burst) -> None:
        """Writes the replies if they are all there and nothing is before them; else they wait in line."""
        if burst.pending or self.waiting:
            self.waiting.append(burst)
            self.open_bytes += burst.size
            if len(self.waiting) >= OPEN_BURSTS_MAX or self.open_bytes > OPEN_BYTES_MAX or self.server.crowded(burst):
                self.pause()
            if not burst.pending:
                self.flush()
        else:
            self.write(burst.wire())
            if self.closing:
                self._close()

    # -- replies

    def settled(self, burst: Burst) -> None:
        """A burst has all its replies."""
        waiting = self.waiting
        if len(waiting) == 1 and waiting[0] is burst and self.reading and not (self.closing or self.half_closed):
            waiting.clear()
            self.open_bytes = 0
            self.write(burst.wire())
        else:
            self.server.finished(self)

    def flush(self) -> None:
        """Writes the replies of the bursts at the head of the line that are complete."""
        self.flush_scheduled = False
        waiting = self.waiting
        out: list[bytes] = []
        long = False
        while waiting and waiting[0].pending == 0:
            burst = waiting.popleft()
            if type(burst) is not Singles:  # whose size is that of all its clients' commands
                self.open_bytes -= burst.size
            data = burst.wire(self)
            if isinstance(data, bytes):
                out.append(data)
            else:
                out += data
                long = True
        if out:
            self.write(out if long else b"".join(out))
        if self._running:  # whoever runs them goes on, or closes
            return
        if not waiting and (self.closing or self.half_closed) and not self._backlog:
            self._close()
            return
        if not self.reading and not self._write_blocked:
            self._continue()

    def write(self, data: bytes | list[bytes]) -> None:
        """Short replies leave at the end of the turn, together with those of other clients; long ones at once."""
        if isinstance(data, bytes):
            self.server.post(self, data)
        else:
            self.server.send_posted()
            self.server.stats.writes += len(data)
            for part in data:
                self.send(part)

    def send(self, data: bytes) -> None:
        """Hands `data` to the transport, and closes the connection if the client takes too little of it."""
        transport = self.transport
        if transport is None:
            return
        transport.write(data)
        limit = self.server.output_bytes_max
        if limit and transport.get_write_buffer_size() > limit:
            self.server.log_output_limit(self)
            self.abort()

    def push(self, data: bytes) -> None:
        """Writes a message that answers no command, behind the replies that are under way."""
        waiting = self.waiting
        if not waiting:
            self.write(data)
            return
        last = waiting[-1]
        if not isinstance(last, Pushed):
            waiting.append(last := Pushed())
        last.add(data)

    # -- flow control

    def pause(self) -> None:
        """Reads no more for now."""
        if self.reading and self.transport is not None:
            self.reading = False
            self.transport.pause_reading()

    def hold(self) -> None:
        """No further command is run before `release`: one that is under way must have ended."""
        self.held = True
        self.pause()

    def listen(self) -> None:
        """Takes what the client sends nevertheless, some of it at least: so it is noticed when it goes."""
        self.listens = True
        if self.transport is not None:
            self.transport.resume_reading()

    def release(self) -> None:
        """To be called before the burst that the command belongs to has its last reply: then the rest is run."""
        self.held = self.listens = False

    def _go_on(self) -> None:
        """What was put off is taken up at once if nothing is under way that will do so."""
        if not (self.waiting or self.reading):
            self._continue()

    def go_on(self) -> None:
        """The others have had their turn."""
        self._put_off = False
        self._continue()

    def _continue(self) -> None:
        """Takes up what was put off, and reads on once that is done and not too much is under way."""
        if self.held or self._running or self._put_off:
            return
        if self._backlog and not self._write_blocked:
            backlog, self._backlog, began_at = self._backlog, [], Clock.now()
            self._execute(backlog, 0)
            self.server.stats.together_s += Clock.now() - began_at
        if self._backlog or self._write_blocked or len(self.waiting) >= OPEN_BURSTS_MAX // 2:
            return
        if self.protocol_error is not None and not self.closing:
            self._end_with_protocol_error()
        if not self.reading and self.transport is not None and self.open_bytes <= OPEN_BYTES_MAX:
            self.reading = True
            self.transport.resume_reading()

    def resume(self) -> None:
        """The same, where nothing of that command is under way."""
        self.release()
        self._continue()

    def dispatch_all(self, reason: int, on: bool) -> None:
        """While there is any reason, every command goes through `dispatch`."""
        self.dispatch_reasons = self.dispatch_reasons | reason if on else self.dispatch_reasons & ~reason
        self.fast = not self.dispatch_reasons and not self.closing

    def update_reasons(self) -> None:
        """Brings the reasons up to date that lie in what the client has asked for."""
        session = self.session
        tracker = session.tracker
        reasons = IN_TRANSACTION if session.transaction is not None else 0
        if not (session.authenticated and session.user.everything):
            reasons |= RESTRICTED
        if session.subscriptions is not None and session.protocol == 2:
            reasons |= SUBSCRIBED
        if tracker is not None and (tracker.noloop or not tracker.bcast):
            reasons |= TRACKED
        if session.muted != HEARD:
            reasons |= MUTED
        if session.database:
            reasons |= ELSEWHERE
        self.dispatch_reasons = self.dispatch_reasons & ~_OF_THE_SESSION | reasons
        self.fast = not self.dispatch_reasons and not self.closing

    # -- the end

    def close_after_replies(self) -> None:
        """No further command is run; the connection closes when the replies so far are out."""
        self.closing = True
        self.fast = False
        self._backlog.clear()

    def close_when_answered(self) -> None:
        """The server stops: what was run is answered first, nothing more is run."""
        self.close_after_replies()
        if not self.waiting:
            self._close()

    def close_now(self) -> None:
        """The server stops: what was written is still sent, nothing more is read."""
        self.closing = True
        self._close()

    def revoke(self) -> None:
        """Disconnects a client that has lost its user or its rights.

        Commands in flight still get their replies, because the client may have requested the change itself. A blocked
        command is cancelled, and no further messages are pushed.
        """
        self.server.detach(self)
        if self.waiting and not self.session.blocked:
            self.close_after_replies()
        else:
            self.abort()

    def abort(self) -> None:
        """Closes the connection at once. A blocked command is withdrawn before any later write can serve it."""
        self.closing = True
        self.fast = False
        blocked = self.server.blocked.get(self.session.id)
        if blocked is not None:
            blocked.leave()
        if self.transport is not None:
            self.transport.abort()

    def _end_with_protocol_error(self) -> None:
        text, self.protocol_error = self.protocol_error or "", None
        if self.closing:
            return
        self.closing = True
        self.waiting.append(Burst(self, 0, [encode(errors.protocol(text), self.session.protocol)], []))
        self.flush()

    def _close(self) -> None:
        """The last replies, which are posted, leave together with the end of the connection: a client that takes it
        back into a pool when it has the reply to QUIT is to see that it is no good."""
        transport = self.transport
        ends_itself = transport is not None and transport.can_write_eof()  # not with TLS
        if ends_itself:
            platform.cork(self.socket)
        self.server.send_posted()
        if transport is not None:
            if ends_itself and not transport.get_write_buffer_size():
                hang_up(self.socket, socket.SHUT_WR)  # the transport would do it a turn later
            transport.close()

    @property
    def socket(self) -> Any:
        """The client's socket, None when it is closed."""
        return self.transport.get_extra_info("socket") if self.transport is not None else None

    def authenticated(self, user: User) -> None:
        """The client has shown that it is `user`."""
        self.session.user, self.session.logged_in = user, True
        self.permissions_changed()

    def deauthenticated(self) -> None:
        """RESET: back to what a new connection may do."""
        access = self.server.access
        self.server.detach(self)
        self.session.reset(user=access.newcomer(), authenticated=access.open)
        self.permissions_changed()

    def permissions_changed(self) -> None:
        """The session's user is another one, or may do other things."""
        session = self.session
        session.authenticated = self.parser.authenticated = session.logged_in or self.server.access.open
        self.update_reasons()

    @property
    def is_local(self) -> bool:
        """Whether it comes from this machine, by an address that others cannot have."""
        host = self.session.address.rpartition(":")[0].strip("[]")
        return self.session.is_unix or host == "::1" or host.startswith(("127.", "::ffff:127."))

    @property
    def fd(self) -> int:
        """The socket's descriptor, -1 when it is closed."""
        sock = self.socket
        return int(sock.fileno()) if sock is not None else -1

    @property
    def output_bytes(self) -> int:
        """What the client has not taken, messages behind replies that are to come included."""
        waiting = sum(each.size_bytes for each in self.waiting if isinstance(each, Pushed))
        return waiting + self.unsent_bytes

    @property
    def is_write_blocked(self) -> bool:
        """Whether the transport's write buffer is above its high-water mark."""
        return self._write_blocked and self.transport is not None

    @property
    def unsent_bytes(self) -> int:
        """What was handed to the socket and has not left."""
        return self.transport.get_write_buffer_size() if self.transport is not None else 0

    def taken_in(self) -> tuple[int, int]:
        """The bytes of what was not taken up, the beginning of an argument and commands that were put off; and of the
        arguments of commands that have not all their replies, or are not complete."""
        query_bytes, argument_bytes = self.parser.pending_bytes, 0
        if query_bytes:
            argument_bytes = self.parser.argument_bytes
        if self._backlog:
            query_bytes += sum(sum(map(len, args)) for args in self._backlog)
        return query_bytes - argument_bytes, argument_bytes + self.open_bytes
