"""A `Site` for the tutorial, on which the commands get no variables, certificates or unit files from the test."""

from __future__ import annotations

import re
from pathlib import Path

from respkv.admin.client import Address, Client
from respkv.admin.tls import TlsOptions
from tests.support.cluster import REPLY_S, ROOT
from tests.support.machines import Machine, write_script
from tests.support.runbooks import ADMIN_MACHINE, UNIT, Site

# `Machine.localize` has moved the remote path, and the paths in the file, into the directory of the local machine.
_SCP = """
set -e
root_of() { if [[ $1 = *:* ]]; then address=${1%%:*}; echo "${PWD%/*}/n${address##*.}"; else echo "$PWD"; fi; }
from=$(root_of "$1") to=$(root_of "$2")
cp "$from/${1#*:$PWD/}" "$to/${2#*:$PWD/}"
sed -i "s|$from/|$to/|g" "$to/${2#*:$PWD/}"
"""
# Variables, functions and the umask last from one block to the next, as in the reader's shell.
_RESUME_SHELL = "predefined=$(compgen -v); [ ! -e .shell ] || . ./.shell\n"
_SAVE_SHELL = """
{ declare -px; declare -p $(compgen -v | grep -vxF "$predefined"); declare -f; umask -p; } > .shell
"""


class TutorialMachine(Machine):
    """A machine that the test reaches as `admin`, with the credentials that the tutorial has generated."""

    def secrets(self) -> dict[str, str]:
        return dict(re.findall(r"^(\w+)=(\w+)$", (self.root.parent / ADMIN_MACHINE / "env.sh").read_text(), re.M))

    def address(self, user: str, password: str) -> Address:
        directory = self.root.parent / ADMIN_MACHINE
        cert, key, cacert = (str(directory / name) for name in ("admin.crt", "admin.key", "ca.crt"))
        return Address(self.host, 6379, password, user).with_tls(TlsOptions(cert, key, cacert=cacert))

    def connect(self) -> Client:
        return Client(self.address("admin", self.secrets()["PASSWORD"]), REPLY_S)


class TutorialSite(Site):
    """The nodes n1 to n4 and the admin machine, after step 1 of the tutorial."""

    machine_type = TutorialMachine

    def __init__(self, directory: Path, source: Path = ROOT) -> None:
        """`source` has the program and the tutorial that the operator starts with."""
        super().__init__(directory, source / "docs/tutorial.md")
        self[ADMIN_MACHINE].install(source)
        write_script(self[ADMIN_MACHINE].bin / "scp", _SCP)
        for number in range(1, 5):
            self[f"n{number}"].install(source)
            (self[f"n{number}"].root / UNIT).unlink()

    def variables(self, machine: Machine) -> dict[str, str]:
        return {}

    def run(self, name: str, script: str) -> str:
        script = script.replace("--url 10.", "--url rediss://admin@10.")  # as the runbooks say for such a cluster
        return super().run(name, _RESUME_SHELL + script + _SAVE_SHELL)
