"""The application object, and the scratch directories, checks and output that subcommands share."""

import re
import tempfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from cyclopts import App
from rich.console import Console

from tests.bench import machine
from tests.bench.driver import DriverError, Load, find_driver
from tests.bench.peers import REPOSITORY
from tests.bench.runs import Bench

BUILD = REPOSITORY / "build"

ProfileName = Literal["default", "user", "database", "user-database", "tls", "production"]

app = App(name="python -m tests.bench", help="Benchmarks of respkv.")


@contextmanager
def prepared(load: Load, parent: Path = BUILD) -> Iterator[tuple[Bench, dict[str, str]]]:
    """Yields a `Bench` in its own directory, and a description of the machine."""
    with scratch() as build, scratch(parent) as directory, Console(stderr=True).status("preparing") as status:
        require_disk(directory)
        try:
            driver = find_driver(build)  # a data volume may be mounted with noexec
        except DriverError as error:
            raise SystemExit(str(error)) from error
        yield Bench(driver, load, directory / "servers", status.update), machine.describe(directory)


@contextmanager
def scratch(parent: Path = BUILD) -> Iterator[Path]:
    parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=parent) as name:
        yield Path(name)


def print_tables(tables: list[str], facts: dict[str, str], problems: set[str]) -> int:
    """Prints Markdown tables, the description of the machine and the problems, and returns the exit status."""
    print(*tables, ", ".join(f"{name}: {value}" for name, value in facts.items()), sep="\n")
    for problem in sorted(problems):
        print(f"Note: {problem}")
    return 1 if problems else 0


def choose(kind: str, text: str, known: Collection[str]) -> list[str]:
    names = list(dict.fromkeys(text.split(",")))
    if unknown := set(names) - set(known):
        raise SystemExit(f"no such {kind}: {', '.join(sorted(unknown))}; there are {', '.join(known)}")
    return names


def parse_numbers(option: str, text: str) -> list[int]:
    if not re.fullmatch(r"[1-9]\d*(,[1-9]\d*)*", text):
        raise SystemExit(f"{option} takes numbers such as 1,3; not {text}")
    return list(dict.fromkeys(map(int, text.split(","))))


def require_checkout(option: str, directory: Path | None) -> None:
    if directory is not None and not (directory / "respkv/__main__.py").is_file():
        raise SystemExit(f"{option} {directory}: this folder has no respkv/__main__.py")


def require_compiled_driver(bench: Bench) -> None:
    if bench.driver.binary is None:
        raise SystemExit("this benchmark compiles its load generator; install a C compiler")


def require_disk(directory: Path) -> None:
    if machine.filesystem(directory) in machine.MEMORY_FILESYSTEMS:
        raise SystemExit(f"{directory} is in memory, where fdatasync does nothing; use a directory on a disk")


def require_file_path(option: str, path: Path) -> None:
    if not path.parent.is_dir() or path.is_dir():
        raise SystemExit(f"{option} {path}: give the path of a file in an existing directory")
