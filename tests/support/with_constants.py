"""`python -m tests.support.with_constants JSON ARGUMENTS...` runs `respkv ARGUMENTS...` with other module constants.

JSON maps dotted names to values. A name that does not exist is an error, so that a rename cannot go unnoticed.
"""

from __future__ import annotations

import json
import sys
from importlib import import_module

from respkv.cli import main

if __name__ == "__main__":
    for path, value in json.loads(sys.argv[1]).items():
        module_name, _, name = path.rpartition(".")
        module = import_module(module_name)
        assert hasattr(module, name), f"{path} does not exist"
        setattr(module, name, value)
    sys.exit(main(sys.argv[2:]))
