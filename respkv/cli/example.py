"""`respkv example`: prints a deployment file from `conf/`, so that a deployment needs no checkout."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from respkv.cli.output import print_error, refuse

# pyproject.toml and conf/Dockerfile.dockerignore list the same files.
FILES: Final = {
    "config": "respkv.toml",
    "systemd": "respkv.service",
    "systemd-backup": "respkv-backup.service",
    "systemd-standby": "respkv-standby.service",
    "kubernetes": "kubernetes.yaml",
    "kubernetes-backup": "kubernetes-backup.yaml",
    "haproxy": "haproxy.cfg",
    "prometheus": "prometheus.yml",
    "alerts": "alerts.yml",
    "grafana": "grafana.json",
}

_DEFAULT_EXEC_START: Final = "ExecStart=/opt/respkv/bin/respkv "
# The unit's ProtectHome and PrivateTmp hide these directories from the service.
_HIDDEN: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108 - nothing is written there
_PACKAGE: Final = Path(__file__).parents[1]


def run(name: str) -> int:
    if name not in FILES:
        return refuse(f"NAME: must be one of {', '.join(FILES)}, not {name!r}")
    # A wheel has conf/ inside the package, and a checkout has it beside the package.
    directory = _PACKAGE / "conf" if (_PACKAGE / "conf").is_dir() else _PACKAGE.parent / "conf"
    text = (directory / FILES[name]).read_text(encoding="utf-8")
    if FILES[name].endswith(".service"):
        command = _own_command()
        text = text.replace(_DEFAULT_EXEC_START, f"ExecStart={' '.join(map(_quoted, command))} ")
        _warn_if_hidden(Path(command[0]), Path(sys.executable), _PACKAGE)
    sys.stdout.write(text)
    return 0


def _own_command() -> list[str]:
    """Returns the command that starts this installation. Symbolic links are kept, since an upgrade may switch them."""
    script = Path(sys.argv[0])
    return [str(script.absolute())] if script.name == "respkv" else [sys.executable, "-m", "respkv"]


def _quoted(word: str) -> str:
    """Escapes a word of a unit's command line, in which `%` starts a specifier."""
    word = word.replace("%", "%%")
    return f'"{word}"' if " " in word else word


def _warn_if_hidden(*needed: Path) -> None:
    for path in (*needed, *(path.resolve() for path in needed)):
        if hidden := next(filter(path.is_relative_to, _HIDDEN), None):
            print_error(
                f"the service cannot read {path}, because the unit hides {hidden}; "
                "install respkv with the system's Python in a directory such as /opt/respkv"
            )
            return
