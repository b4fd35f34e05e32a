"""`respkv recover`: rebuilds a cluster that has lost its majority from the directories of its stopped survivors.

A *survivor summary* (`Survivor`) describes a survivor's data directory and its Raft logs; survivors on different
machines exchange summaries as files so that they derive the same recovery plan. `respkv.node.recovery` makes the plan
and rewrites the directories.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import msgspec

from respkv.admin.tls import TlsOptions
from respkv.cli.output import ask, print_error, say
from respkv.cli.ownership import acting_as_owner
from respkv.cli.process import require_data_directory
from respkv.cli.recover_check import check_other_members
from respkv.config import Config, ConfigError, load
from respkv.config.environment import CONFIG_VARIABLE
from respkv.control.planning.planner import Refused
from respkv.fileio.disk import Disk
from respkv.node.identity import manifest
from respkv.node.identity.manifest import WrongDirectory
from respkv.node.recovery import report, rewrite
from respkv.node.recovery.plan import RecoveryPlan, make_plan
from respkv.node.recovery.rewrite import Pending
from respkv.node.recovery.survey import Contents, Survivor, read_contents, survey
from respkv.raft.journal_files import JournalInUse
from respkv.reporting import log
from respkv.storage.errors import StorageError
from respkv.text.printable import counted

_Summaries = Annotated[list[Survivor], msgspec.Meta(min_length=1)]


@dataclass(frozen=True, kw_only=True)
class Flags:
    """The command's flags.

    Attributes:
        save_summary: only write the summary of the local directories to this file.
        summaries: the summary files of all survivors; empty if all survivors' directories are on this machine.
        recreate_lost_shards: let slots start empty if their shard has no surviving replica, instead of refusing.
        rebuild_corrupt_shards: verify the local replicas, so that the plan rebuilds the corrupt ones that it keeps.
        yes: do not ask for confirmation.
        force: recover even if the other members still have a majority.
        tls: for querying the other members.
    """

    save_summary: Path | None
    summaries: Sequence[Path]
    recreate_lost_shards: bool
    yes: bool
    force: bool = False
    rebuild_corrupt_shards: bool = False
    tls: TlsOptions = field(default_factory=TlsOptions)


def run(paths: Sequence[Path], flags: Flags) -> int:
    """Recovers the nodes with these directories or configuration files, and returns the exit status."""
    if not paths:
        raise ConfigError("DIR", "name the data directory of at least one surviving node")
    if flags.save_summary is not None and flags.summaries:
        raise ConfigError("--save-summary", "cannot be combined with --summaries")
    log.setup("error")
    configs = {config.dir.resolve(): config for config in map(_config_of, paths)}
    with acting_as_owner(*configs), contextlib.ExitStack() as locks:
        for directory in configs:
            with _reading(directory):
                manifest.refuse_newer_formats(directory)
                locks.enter_context(rewrite.locked(directory))
        try:
            if any(map(_pending_in, configs)):
                return _resume(configs)
            verifies = flags.rebuild_corrupt_shards
            local = {path: _survey(path, config, verifies=verifies) for path, config in configs.items()}
            if flags.save_summary is None:
                return _recover(local, next(iter(configs.values())), flags)
        except Refused as refusal:
            print_error(f"{refusal}. Nothing was changed.")
            return 1
    _save_summary(list(local.values()), flags.save_summary)  # the directories' owner may be unable to write there
    return 0


def _config_of(path: Path) -> Config:
    """Returns the configuration of the node that a command-line argument names."""
    if not path.exists():
        raise ConfigError(str(path), "no such file or directory")
    if path.is_dir():
        named = os.environ.get(CONFIG_VARIABLE)
        file = path / "respkv.toml" if (path / "respkv.toml").exists() else Path(named) if named else None
        config = load(file, flags={"dir": str(path)})
    else:
        config = load(path)
    require_data_directory(config.dir, "recover")
    return config


@contextlib.contextmanager
def _reading(directory: Path) -> Iterator[None]:
    """Turns the errors of a directory that cannot be used into a ConfigError."""
    try:
        yield
    except JournalInUse:
        raise ConfigError(str(directory), "in use by another process; stop all surviving nodes first") from None
    except (WrongDirectory, StorageError) as error:
        raise ConfigError(str(directory), str(error)) from None


def _pending_in(directory: Path) -> Pending | None:
    with _reading(directory):
        return rewrite.read_pending(directory)


def _survey(directory: Path, config: Config, *, verifies: bool = False) -> Survivor:
    with _reading(directory):
        return survey(directory, config, verifies=verifies)


def _save_summary(survivors: list[Survivor], file: Path) -> None:
    say(*report.findings(survivors))
    file.write_bytes(msgspec.json.encode(survivors) + b"\n")
    say(f"Saved {file}. Keep the node stopped, and pass every survivor's summary to --summaries.")


def _recover(local: dict[Path, Survivor], config: Config, flags: Flags) -> int:
    """Plans the recovery, and applies it to the `local` directories. `config` is that of one of them."""
    survivors = [each for file in dict.fromkeys(flags.summaries) for each in _read_summary(file)] or [*local.values()]
    plan = make_plan(survivors)
    remaining = {directory: each for directory, each in local.items() if each.cluster != plan.map.cluster}
    if not remaining or (not flags.summaries and not plan.rebuilt and _is_repeated(local, plan)):
        say("Already recovered; nothing was changed.")
        return 0
    outdated = _compare_with_summaries(remaining, survivors)
    answering = check_other_members(survivors, config, flags.tls, force=flags.force)
    say(*report.findings(survivors), "", "Plan:", *(f"  {line}" for line in report.actions(plan, survivors)))
    say(*(f"warning: {line}" for line in (*report.warnings(plan, survivors), *outdated, *answering)))
    if not flags.recreate_lost_shards:
        _refuse_lost_slots(plan)
    if not (flags.yes or ask()):
        say("Nothing was changed.")
        return 1
    _rewrite(plan, {path: (each.node, each.contents) for path, each in remaining.items()})
    if flags.summaries:
        say("Every other survivor must be recovered with the same summaries, and must print the same cluster id.")
    return 0


def _refuse_lost_slots(plan: RecoveryPlan) -> None:
    """Raises Refused if the plan gives up a lost shard, or keys that a survivor still has."""
    if lost := [shard for shard in plan.recreated if shard == 0 or shard in plan.slots.unclaimed]:
        raise Refused(
            f"no survivor has a replica of {counted(len(lost), 'shard')}; add a directory or a backup that has one, or"
            " accept the loss with --recreate-lost-shards"
        )
    if nodes := ", ".join(dict.fromkeys(node for node, _, _ in plan.passed_over)):
        raise Refused(
            f"the only copy of some slots is in an older replica on {nodes}, which the plan discards. Save those keys"
            " first: run a copy of that directory as a single node and use `respkv export`. Then repeat the command"
            " with --recreate-lost-shards, and import the keys that are missing"
        )


def _is_repeated(local: dict[Path, Survivor], plan: RecoveryPlan) -> bool:
    """Whether an earlier `respkv recover` rebuilt exactly these directories, and no node has run in them since."""
    return all(
        each.map.node_ids == plan.map.node_ids
        and not each.contents.problems
        and rewrite.is_unused_since_recovery(directory)
        for directory, each in local.items()
    )


def _read_summary(file: Path) -> list[Survivor]:
    try:
        survivors: list[Survivor] = msgspec.json.decode(file.read_bytes(), type=_Summaries)
    except ValueError:
        raise ConfigError(str(file), "not a file that `respkv recover --save-summary` has written") from None
    return survivors


def _compare_with_summaries(local: dict[Path, Survivor], survivors: Sequence[Survivor]) -> list[str]:
    """Returns a warning for each local directory whose node has run since its summary was saved.

    Raises Refused if a local directory has no summary in `survivors`, or if its slots have changed or corruption was
    found since.
    """
    summaries, warnings = {each.node: each for each in survivors}, []
    for directory, found in local.items():
        summary = summaries.get(found.node)
        if summary is None or summary.incarnation != found.incarnation or summary.cluster not in {"", found.cluster}:
            raise Refused(f"none of the summaries describes {directory}; pass the summaries of all survivors")
        if _slot_epochs(summary) != _slot_epochs(found):
            raise Refused(f"slots have moved in {directory} since its summary was saved; save all summaries again")
        if found.contents.losses.keys() - summary.contents.losses.keys():
            raise Refused(f"the summary of {directory} lacks its corruption; save it with --rebuild-corrupt-shards")
        if summary.contents.replicas != found.contents.replicas:
            warnings.append(f"{found.node} has run since its summary was saved; the plan ignores its newer entries")
    return warnings


def _slot_epochs(survivor: Survivor) -> dict[int, int]:
    return {shard: each.slots.epoch for shard, each in survivor.contents.replicas.items() if each.slots.epoch}


def _resume(configs: dict[Path, Config]) -> int:
    """Completes an interrupted recovery, whose plan the operator has already confirmed."""
    plan = next(filter(None, map(_pending_in, configs))).plan
    remaining = {}
    for directory, config in configs.items():
        pending = _pending_in(directory)
        if pending is not None and pending.plan == plan:
            remaining[directory] = pending.node, read_contents(directory, plan.map.topology)
            continue
        found = None if pending is not None else _survey(directory, config)
        if found is not None and found.cluster == plan.map.cluster:
            continue
        if found is None or found.node not in plan.map.node_ids or found.cluster not in {"", *plan.map.former_clusters}:
            raise Refused(f"{directory} is not part of the interrupted recovery; run the same command again")
        remaining[directory] = found.node, found.contents
    say("Resuming an interrupted recovery.")
    _rewrite(plan, remaining)
    return 0


def _rewrite(plan: RecoveryPlan, directories: dict[Path, tuple[str, Contents]]) -> None:
    """Applies the recovery `plan` to `directories`, which maps each path to its node id and its Raft state.

    The plan is first stored in every directory, so that an interrupted recovery can resume.
    """
    disk = Disk()
    for directory, (node, contents) in directories.items():
        with _reading(directory):
            rewrite.check(Pending(plan, node), contents)
    for directory, (node, _) in directories.items():
        rewrite.begin(directory, Pending(plan, node), disk)
    for directory, (node, contents) in directories.items():
        rewrite.finish(directory, Pending(plan, node), contents, disk)
    say(
        f"Recovered as cluster {plan.map.cluster}. Start {', '.join(plan.map.node_ids)} with the usual configuration.",
        "If nodes were lost, add new ones with `respkv server --join`, and replicas with `respkv shard replicas N`.",
    )
