"""`respkv compare`: prints the keys and definitions in which two servers differ."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Final, NamedTuple

from respkv.admin.client import ClientError
from respkv.admin.master import Master
from respkv.admin.sentinels import NO_OPTIONS, SentinelOptions
from respkv.admin.transfer.comparing import definition_differences, differences
from respkv.admin.transfer.pipeline import ReadingPipeline
from respkv.admin.transfer.scanning import failing_if_slots_move
from respkv.admin.transfer.source import is_cluster, slot_owners
from respkv.cli.output import failed, print_error, progress, warn
from respkv.cli.transfer import check_login, source_addresses, target_address
from respkv.cli.urls import split_list
from respkv.text.printable import counted, printable

_DIFFERENCES_SHOWN: Final = 100


class _Result(NamedTuple):
    """The numbers of differing `keys` and `definitions`, and what could not be compared."""

    keys: int
    definitions: int
    omissions: list[str]


def run_compare(
    source: str, url: str, *, allows_incomplete: bool = False, sentinel: SentinelOptions = NO_OPTIONS
) -> int:
    sources, only_database = source_addresses(source)
    old = Master(sources, sentinel, print_error)
    new = Master([target_address(each, only_database) for each in split_list(url)], sentinel, print_error)
    try:
        old.locate()
        check_login(old)
        new.locate()
        result = old.read(lambda _source: new.read(lambda _target: _compare(old, new, only_database)))
    except ClientError as error:
        return failed(error)
    keys, definitions, omissions = result
    counts = [counted(number, noun) for number, noun in ((keys, "key"), (definitions, "definition")) if number]
    if counts:
        print(f"{' and '.join(counts)} differ{'s' if keys + definitions == 1 else ''}")
    else:
        print("no difference in what could be compared" if omissions else "no difference")
    for omission in omissions:
        warn(omission)
    if omissions and not allows_incomplete:
        print_error("the comparison is incomplete; with --allow-incomplete, the exit status covers only the rest")
        return 1
    return int(bool(counts))


def _compare(source: Master, target: Master, only_database: int | None) -> _Result:
    count, omissions = 0, list[str]()
    for server in (source, target):
        server.require_current(omissions.append)
    masters = slot_owners(source.address) if is_cluster(source.address) else [source.address]
    with ExitStack() as closing:
        closing.enter_context(failing_if_slots_move(masters))
        old = [closing.enter_context(ReadingPipeline(master)) for master in masters]
        new = closing.enter_context(ReadingPipeline(target.address))
        others = definition_differences(old, new, omissions.append, only_database)
        for difference in others:
            print(difference)
        with progress("comparing") as on_progress:
            for database, name, reason in differences(old, new, on_progress, only_database):
                count += 1
                if count <= _DIFFERENCES_SHOWN:
                    print(f"{printable(name)} (database {database}): {printable(reason)}")
    return _Result(count, len(others), omissions)
