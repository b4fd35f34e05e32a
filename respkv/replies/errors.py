"""The error replies that clients can receive. Where Redis 7.0 has the same error, the text is identical.

Each function creates a new `RespError`, because a shared instance would accumulate tracebacks. A command may raise it
or return it. Client-supplied text is truncated as in Redis (at 128 bytes or a NUL), and its line breaks are replaced so
that it cannot terminate the reply early.

In a cluster, the error code states the outcome: `CLUSTERDOWN` and `MISCONF` mean that the command was not applied and
can be retried; `TIMEOUT` means that it may have been applied.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from enum import Enum, StrEnum
from fnmatch import fnmatchcase

from respkv.replies.reply import RespError

_QUOTED_BYTES_MAX = 128
_INDEX_NOT_READY = "TRYAGAIN index "
_UNKNOWN_INDEX = "Unknown Index name"


def quoted(text: bytes, bytes_max: int = _QUOTED_BYTES_MAX) -> str:
    """Formats client-supplied bytes for an error message: truncated, and on one line.

    Invalid UTF-8 is kept as surrogate escapes, which the encoder converts back to the original bytes.
    """
    cut = text.split(b"\0", 1)[0][:bytes_max]
    return cut.decode("utf-8", "surrogateescape").replace("\r", " ").replace("\n", " ")


class KnownError(StrEnum):
    """An `ERR` reply that code recognizes by its text, usually in a tool. `{}` stands for any text.

    The previous release's nodes and tools use these texts too, so they must stay. As in Redis, `index_exists` and
    the `no_such_index` of a drop have no error code, because clients compare them as a whole.
    """

    UNKNOWN_COMMAND = "unknown command {}"  # Redis 6 quotes the name differently
    UNKNOWN_SUBCOMMAND = "unknown subcommand '{}'. Try {} HELP."
    NO_PASSWORD = "AUTH <password> called without any password configured for the default user"  # noqa: S105
    CLUSTER_DISABLED = "This instance has cluster support disabled"
    DB_OUT_OF_RANGE = "DB index is out of range"
    SELECT_IN_CLUSTER = "SELECT is not allowed in cluster mode"
    NO_SUCH_KEY = "no such key"
    LIBRARY_EXISTS = "Library {} already exists"
    NO_SUCH_LIBRARY = "Library not found"
    FUNCTION_EXISTS = "Function {} already exists"
    ONLY_ONE_SHARD = "the cluster has only one shard; use BACKUP BEGIN 0"
    INDEX_EXISTS = "Index already exists"
    ALIAS_EXISTS = "Alias already exists"
    NAME_TAKEN_BY_INDEX = "Alias conflicts with an existing index name"
    NAME_TAKEN_BY_ALIAS = "Index name conflicts with an existing alias"
    NOT_AN_INDEX_NAME = "Unknown index name (or name is an alias itself)"
    DUPLICATE_FIELD = "Duplicate field in schema - {}"
    NO_SUCH_ALIAS = "Alias does not exist"
    AGGREGATION_LIMIT = "The aggregation exceeds the limit of {}; {}"
    FILTER_FULL = "non scaling filter is full"
    CORRUPT_VALUE = "the value is corrupt on disk and there is no other replica that can supply it: {}"
    # These come last, because they could match a name that another error quotes.
    NO_SUCH_INDEX = "{}: no such index"
    UNSUPPORTED_COMMAND = "{} is not supported by respkv"

    def error(self, *texts: str) -> RespError:
        return generic(self.format(*texts))

    @classmethod
    def of(cls, reply: object) -> KnownError | None:
        """Returns the known error with which `reply` begins. It may be any reply, an exception or an error's text."""
        text = str(reply)
        if text.startswith(cls.INDEX_EXISTS):
            return cls.INDEX_EXISTS
        if text.startswith(_UNKNOWN_INDEX):
            return cls.NO_SUCH_INDEX
        return next((known for known in cls if fnmatchcase(text, f"ERR {known.replace('{}', '*')}*")), None)


# --- the command and its arguments ---


def unknown_command(args: Sequence[bytes], missing_type: str = "") -> RespError:
    """The error for an unknown command. `args` is the whole command, including its name."""
    shown, shown_bytes = "", 0
    for arg in args[1:]:
        if shown_bytes >= _QUOTED_BYTES_MAX:
            break
        cut = arg.split(b"\0", 1)[0][: _QUOTED_BYTES_MAX - shown_bytes]
        shown += f"'{quoted(cut)}' "
        shown_bytes += len(cut) + 3
    if missing_type:  # after Redis's text, by which clients detect a missing module
        shown += f"(respkv does not support {missing_type})"
    return KnownError.UNKNOWN_COMMAND.error(f"'{quoted(args[0])}', with args beginning with: {shown}")


def unsupported_command(name: bytes) -> RespError:
    """The error for a command of the JSON or FT family that respkv lacks."""
    return KnownError.UNSUPPORTED_COMMAND.error(quoted(name).upper())


def index_exists() -> RespError:
    return RespError(KnownError.INDEX_EXISTS.value)


def no_such_index(name: bytes, command: bytes) -> RespError:
    """The error of `command` for a missing index, in the words that clients expect from that command."""
    if command.upper() in (b"FT.DROP", b"FT.DROPINDEX"):
        return RespError(_UNKNOWN_INDEX)
    error = KnownError.NO_SUCH_INDEX.error(quoted(name))
    if command.upper() in (b"FT.INFO", b"FT.ALTER", b"FT.ALIASADD", b"FT.ALIASUPDATE"):
        return RespError(f"{error.text} (Unknown index name)")  # the texts of Redis 8 and of Redis Stack
    return error


def unknown_subcommand(command: bytes, subcommand: bytes) -> RespError:
    return KnownError.UNKNOWN_SUBCOMMAND.error(quoted(subcommand), quoted(command).upper())


def bad_subcommand_syntax(command: bytes, subcommand: bytes) -> RespError:
    """The error for invalid arguments to a subcommand of a known command."""
    return RespError(
        f"ERR unknown subcommand or wrong number of arguments for '{quoted(subcommand)}'. "
        f"Try {quoted(command).upper()} HELP."
    )


def arity(name: str) -> RespError:
    """The error for a wrong number of arguments. `name` is the full lower-case name, such as `"client|list"`."""
    return RespError(f"ERR wrong number of arguments for '{name}' command")


def generic(text: str) -> RespError:
    """An `ERR` reply for a message that only one command uses."""
    return RespError("ERR " + text.replace("\r", " ").replace("\n", " "))


def out_of_memory() -> RespError:
    return RespError("OOM not enough memory on this node; use a smaller value or give the node more memory")


def internal() -> RespError:
    """The error for a command that raised the unexpected exception being handled, which a node has logged."""
    if isinstance(sys.exception(), MemoryError):
        return out_of_memory()
    return RespError("ERR internal error; please report it as a bug, with the traceback from the server's log")


def syntax() -> RespError:
    return RespError("ERR syntax error")


def wrong_type() -> RespError:
    return RespError("WRONGTYPE Operation against a key holding the wrong kind of value")


def not_hyperloglog() -> RespError:
    return RespError("WRONGTYPE Key is not a valid HyperLogLog string value.")


def corrupted_hyperloglog() -> RespError:
    return RespError("INVALIDOBJ Corrupted HLL object detected")


def not_integer() -> RespError:
    return RespError("ERR value is not an integer or out of range")


def out_of_range() -> RespError:
    return RespError("ERR value is out of range")


def not_float() -> RespError:
    return RespError("ERR value is not a valid float")


def increment_overflow() -> RespError:
    return RespError("ERR increment or decrement would overflow")


def decrement_overflow() -> RespError:
    return RespError("ERR decrement would overflow")


def increment_not_finite() -> RespError:
    return RespError("ERR increment would produce NaN or Infinity")


def string_too_long() -> RespError:
    return RespError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")


def offset_out_of_range() -> RespError:
    return RespError("ERR offset is out of range")


def invalid_expire(name: str) -> RespError:
    return RespError(f"ERR invalid expire time in '{name}' command")


def sort_denied(option: str, reason: str) -> RespError:
    return RespError(f"ERR {option} option of SORT denied {reason}.")


def unsupported_option(option: bytes) -> RespError:
    shown = option.split(b"\0", 1)[0].rstrip(b"\r\n")
    return RespError(f"ERR Unsupported option {quoted(shown, len(shown))}")


def expire_nx_with_others() -> RespError:
    return RespError("ERR NX and XX, GT or LT options at the same time are not compatible")


def expire_gt_with_lt() -> RespError:
    return RespError("ERR GT and LT options at the same time are not compatible")


def invalid_cursor() -> RespError:
    return RespError("ERR invalid cursor")


def no_such_key() -> RespError:
    return KnownError.NO_SUCH_KEY.error()


def same_object() -> RespError:
    return RespError("ERR source and destination objects are the same")


def busy_key() -> RespError:
    return RespError("BUSYKEY Target key name already exists.")


def key_too_long(bytes_max: int) -> RespError:
    return RespError(f"ERR key exceeds maximum allowed size ({bytes_max} bytes)")


def reserved_key(prefix: bytes) -> RespError:
    return RespError(f"ERR keys that begin with {repr(prefix)[1:]} are reserved; use another name")


# --- connection and authentication ---


def db_out_of_range() -> RespError:
    return KnownError.DB_OUT_OF_RANGE.error()


def no_auth() -> RespError:
    return RespError("NOAUTH Authentication required.")


def hello_no_auth() -> RespError:
    return RespError(
        "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> "
        "option can be used to authenticate the client and select the RESP protocol version at the same time"
    )


def wrong_pass() -> RespError:
    return RespError("WRONGPASS invalid username-password pair or user is disabled.")


def auth_without_password() -> RespError:
    return generic(f"{KnownError.NO_PASSWORD}. Are you sure your configuration is correct?")


def no_permission(name: str) -> RespError:
    return RespError(f"NOPERM this user has no permissions to run the '{name}' command")


def no_permission_key() -> RespError:
    return RespError("NOPERM this user has no permissions to access one of the keys used as arguments")


def no_permission_channel() -> RespError:
    return RespError("NOPERM this user has no permissions to access one of the channels used as arguments")


def no_permission_database() -> RespError:
    return RespError("NOPERM No permissions to access database")


def permission_revoked(reason: str) -> RespError:
    """EXEC's reply for a command that the user was allowed to run when it was queued, but is not allowed to now."""
    return RespError(
        "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. "
        f"This command is no longer allowed for the following reason: {reason}"
    )


def acl_modifier(rule: bytes, reason: str) -> RespError:
    return generic(f"Error in ACL SETUSER modifier '{quoted(rule, len(rule))}': {reason}")


def users_unknown() -> RespError:
    """The error for a login on a node that has not yet received the cluster's ACL users and has none stored."""
    return RespError("LOADING this node has not loaded the cluster's users yet; the command was not applied")


def users_unreadable() -> RespError:
    return RespError(
        "DENIED this node cannot read the stored users, so it admits no client: see users_not_understood in its log"
    )


def protected_mode() -> RespError:
    return RespError(
        "DENIED Redis is running in protected mode because protected mode is enabled and no password is set for the "
        "default user. In this mode connections are only accepted from the loopback interface. If you want to connect "
        "from external computers to Redis you may adopt one of the following solutions: 1) Just disable protected mode "
        "sending the command 'CONFIG SET protected-mode no' from the loopback interface by connecting to Redis from "
        "the same host the server is running, however MAKE SURE Redis is not publicly accessible from internet if you "
        "do so. Use CONFIG REWRITE to make this change permanent. 2) Alternatively you can just disable the protected "
        "mode by editing the Redis configuration file, and setting the protected mode option to 'no', and then "
        "restarting the server. 3) If you started the server manually just for testing, restart it with the "
        "'--protected-mode no' option. 4) Setup a an authentication password for the default user. NOTE: You only "
        "need to do one of the above things in order for the server to start accepting connections from the outside."
    )


def no_proto() -> RespError:
    return RespError("NOPROTO unsupported protocol version")


def hello_syntax(option: bytes) -> RespError:
    return RespError(f"ERR Syntax error in HELLO option '{quoted(option, len(option))}'")


def client_name() -> RespError:
    return RespError("ERR Client names cannot contain spaces, newlines or special characters.")


def no_such_client() -> RespError:
    return RespError("ERR No such client")


def debug_not_allowed() -> RespError:
    return RespError(
        'ERR DEBUG command not allowed. If the enable-debug-command option is set to "local", you can run it from a '
        "local connection, otherwise you need to set this option in the configuration file, and then restart the "
        "server."
    )


def max_clients() -> RespError:
    return RespError("ERR max number of clients reached")


def protocol(text: str) -> RespError:
    """The error for a malformed frame, after which the connection is closed. `text` starts with `Protocol error:`."""
    return RespError(f"ERR {text}")


def while_subscribed(name: str) -> RespError:
    return RespError(
        f"ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this "
        "context"
    )


def unblocked() -> RespError:
    return RespError("UNBLOCKED client unblocked via CLIENT UNBLOCK")


# --- transactions ---


def multi_nested() -> RespError:
    return RespError("ERR MULTI calls can not be nested")


def exec_without_multi() -> RespError:
    return RespError("ERR EXEC without MULTI")


def discard_without_multi() -> RespError:
    return RespError("ERR DISCARD without MULTI")


def watch_inside_multi() -> RespError:
    return RespError("ERR WATCH inside MULTI is not allowed")


def not_in_multi() -> RespError:
    return RespError("ERR Command not allowed inside a transaction")


def exec_abort() -> RespError:
    return RespError("EXECABORT Transaction discarded because of previous errors.")


def exec_abort_because(error: RespError) -> RespError:
    return RespError(f"EXECABORT Transaction discarded because of: {error.text.removeprefix('ERR ')}")


def transaction_too_large(commands_max: int, bytes_max: int) -> RespError:
    return RespError(f"ERR a transaction may hold at most {commands_max} commands and {bytes_max >> 20} MiB; split it")


def copy_too_large(bytes_max: int) -> RespError:
    """The error for a command, such as RENAME or SUNIONSTORE, that would copy too much data between shards."""
    return RespError(
        f"ERR a command may copy at most {bytes_max >> 20} MiB between shards; nothing was applied. "
        "Give its keys a common hash tag"
    )


def too_many_watched(keys_max: int) -> RespError:
    return RespError(f"ERR a connection may watch at most {keys_max} keys")


def no_script() -> RespError:
    return RespError("NOSCRIPT No matching script. Please use EVAL.")


# --- key routing ---


def cross_slot() -> RespError:
    return RespError("CROSSSLOT Keys in request don't hash to the same slot")


def moved(slot: int, host: str, port: int) -> RespError:
    return RespError(f"MOVED {slot} {host}:{port}")


# --- the outcome of a command in the cluster ---


def cluster_down(reason: str = "no leader for the shard of this key") -> RespError:
    """The error for a command that was never proposed to the Raft log and is therefore safe to retry."""
    return RespError(f"CLUSTERDOWN {reason}; the command was not applied")


def leader_late() -> RespError:
    return cluster_down("the shard's leader did not get to the command in time")


def fenced() -> RespError:
    return cluster_down("an earlier write has timed out, and could still take effect after this one")


def dropped() -> RespError:
    """The error for a command that an overloaded node has dropped. Only a client that has half-closed receives it."""
    return RespError("TRYAGAIN the node is overloaded and the client has closed its side; the command was not applied")


def reserved_too_long(seconds: float) -> RespError:
    """The error for a cross-shard transaction that was aborted because other writes had to wait too long for it."""
    return cluster_down(f"the transaction held several shards for {seconds:.0f} s (split it, or use a hash tag)")


def index_building(name: str, progress: float) -> RespError:
    """A search index cannot answer yet. `progress` is the part of its build that is done."""
    return RespError(f"{_INDEX_NOT_READY}{name} is being built ({progress:.0%} done on one shard); retry later")


def index_changed(name: str) -> RespError:
    """The shards have answered a query by different definitions, for example before and after FT.ALIASUPDATE."""
    return RespError(f"{_INDEX_NOT_READY}{name} was changed during the query; try again")


def query_disturbed() -> RespError:
    """A slow query could not read one state of its index, although it started several times."""
    return try_again(
        "the query was interrupted repeatedly by writes to large documents, or by transactions that query the index"
    )


def indexing_behind() -> RespError:
    """The error for a write that was held back until its deadline, because a search index did not catch up."""
    return RespError("BUSY a search index is too far behind the writes to its keys; the command was not applied")


def needs_second_pass() -> RespError:
    """The error for a search in a transaction or script whose ranking the shards' results do not decide."""
    return generic(
        "Ranking this search over several shards takes a second pass, which a transaction or script cannot do; "
        "send it as a separate command, or use SORTBY"
    )


def is_index_not_ready(reply: object) -> bool:
    """Whether `reply` is `index_building` or `index_changed`, after which the client's node repeats a query."""
    return isinstance(reply, RespError) and reply.text.startswith(_INDEX_NOT_READY)


def try_again(reason: str) -> RespError:
    """The error for a request that was refused because of a temporary condition."""
    return RespError(f"TRYAGAIN {reason}; try again")


def timeout(reason: str = "no outcome in time") -> RespError:
    """The error for a command with an unknown outcome: its Raft log entry may exist on some replica."""
    return RespError(f"TIMEOUT {reason}; the command may have been applied")


def partly_applied(error: RespError) -> RespError:
    """The error for a multi-shard write that succeeded on some shards and failed with `error` on another."""
    return RespError(
        f"TIMEOUT some shards applied their part, another answered '{error.text}'; "
        "the command may have been applied in part"
    )


def misconf(reason: str) -> RespError:
    """The error for a write that is rejected before it is proposed to the Raft log, as when the disk is full."""
    return RespError(f"MISCONF writes are refused: {reason}; the command was not applied")


def batch_too_large(bytes_max: int) -> RespError:
    """The error for a command whose batch exceeds one Raft log entry.

    The command may succeed if it is retried alone.
    """
    return RespError(
        f"ERR commands that are applied together may write at most about {bytes_max >> 20} MiB; "
        "the command was not applied"
    )


def reply_too_large(bytes_max: int) -> RespError:
    """The error that replaces a reply larger than `bytes_max`. It makes the shard roll back the command's writes."""
    error = RespError(
        f"ERR reply exceeds maximum allowed size ({bytes_max >> 20} MiB), request fewer elements at a time; "
        "the command was not applied"
    )
    error.is_oversize = True
    return error


def reply_backlog_full(bytes_max: int) -> RespError:
    """The error for a reply that is refused because too many earlier reply bytes are still waiting to be sent.

    The limit applies to one client, to one peer that forwards its clients' commands, or to all clients of the node.
    """
    return RespError(
        f"ERR pending replies exceed maximum allowed size for this client ({bytes_max >> 20} MiB) or for this node, "
        "pipeline fewer commands with large replies or retry later; the command was not applied"
    )


def pop_too_large(bytes_max: int) -> RespError:
    """The error for a forwarded pop whose reply is too large for the log, and would be lost with the leader."""
    return RespError(
        f"ERR reply to a pop exceeds maximum allowed size ({bytes_max >> 20} MiB) on a node that is not the leader, "
        "take fewer elements, or WATCH and read the key and then remove them in MULTI; the command was not applied"
    )


def value_above_data_limit() -> RespError:
    """The error for a write with an argument that would exceed `max-data-bytes` even if all keys were evicted."""
    return RespError("OOM command not allowed when a value > 'max-data-bytes', use a smaller value or raise the limit")


def data_limit() -> RespError:
    """The error for a write that is rejected because stored keys and values have reached `max-data-bytes`."""
    return RespError(
        "OOM command not allowed when stored data > 'max-data-bytes', "
        "delete keys, raise the limit or change maxmemory-policy"
    )


def oom() -> RespError:
    """The error for a write that is rejected because `maxmemory` is reached."""
    return RespError("OOM command not allowed when used memory > 'maxmemory'.")


def script_lost() -> RespError:
    return cluster_down("the leader was lost while it was handling this script")


def corrupt_value(where: str) -> RespError:
    """The error for reading a corrupt value that no other replica can supply."""
    return KnownError.CORRUPT_VALUE.error(
        f"{where}; "
        "start any replica that is down, and retry; if `respkv status` names the key as lost, restore or delete it"
    )


def unreadable(reason: str) -> RespError:
    """The error for a read that failed for a possibly transient reason, such as a lack of file descriptors."""
    return RespError(f"ERR the value cannot be read now: {reason}; try again")


# --- classification ---


class Failure(Enum):
    """Why a shard has not answered a command with its result. The value is the error code.

    Errors come from peers as text, so only `failure_of` can tell their kind. Except after `TIMEOUT`, the command was
    not applied.
    """

    UNAVAILABLE = "CLUSTERDOWN"
    TIMEOUT = "TIMEOUT"
    BUSY = "BUSY"
    MISCONF = "MISCONF"
    OOM = "OOM"


_FAILURES = {failure.value: failure for failure in Failure}


def failure_of(reply: object) -> Failure | None:
    """Returns the failure that `reply` reports. None if it is a result, or an error of the command itself."""
    return _FAILURES.get(reply.code) if isinstance(reply, RespError) else None


def is_outcome_unknown(reply: object) -> bool:
    return failure_of(reply) is Failure.TIMEOUT


def is_misconf(reply: object) -> bool:
    return failure_of(reply) is Failure.MISCONF


def is_admission_error(reply: object) -> bool:
    """Whether `reply` comes from admission control: the shard is busy, or out of disk space or memory."""
    return failure_of(reply) in (Failure.BUSY, Failure.MISCONF, Failure.OOM)


def is_unknown_command(reply: object) -> bool:
    """Whether `reply` says that the server, which may be Redis, lacks the command or subcommand."""
    known = KnownError.of(reply)
    return known in (KnownError.UNKNOWN_COMMAND, KnownError.UNKNOWN_SUBCOMMAND, KnownError.UNSUPPORTED_COMMAND)
