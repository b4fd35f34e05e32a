"""`python -m tests.support.with_constants JSON ARGUMENTS...` runs `respkv ARGUMENTS...` with other module constants.

JSON maps dotted names to values. A name that does not exist is reported and skipped. A
float that methods of its module use as a default argument is replaced there too.
"""

from __future__ import annotations

import json
import sys
from importlib import import_module
from inspect import isclass, isfunction
from types import ModuleType

from respkv.cli import main


def replace_default_arguments(module: ModuleType, old: float, new: float) -> None:
    classes = [each for each in vars(module).values() if isclass(each) and each.__module__ == module.__name__]
    for method in (member for each in classes for member in vars(each).values()):
        if isfunction(method) and method.__defaults__:
            method.__defaults__ = tuple(new if default is old else default for default in method.__defaults__)


if __name__ == "__main__":
    for path, value in json.loads(sys.argv[1]).items():
        module_name, _, name = path.rpartition(".")
        if not module_name:
            continue  # a field of `Tunables`, which the launcher has put into the environment
        module = import_module(module_name)
        if not hasattr(module, name):
            print(f"{path} does not exist", file=sys.stderr)
            continue
        if isinstance(old := getattr(module, name), float):
            replace_default_arguments(module, old, value)
        setattr(module, name, value)
    sys.exit(main(sys.argv[2:]))
