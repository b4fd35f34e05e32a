"""A `Site` with host names, mutual TLS on every port, no default user, and an application that keeps writing.

The manual's commands are adapted as docs/operations.md says, with the tutorial's TLS options and users in place of
`requirepass`, and in no other way. Neither `redis-cli` nor `curl` works on these machines.
"""

from __future__ import annotations

import itertools
import re
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from respkv.admin.client import Address, Client, ClientError
from respkv.admin.tls import TlsOptions
from tests.support.certificates import Authority
from tests.support.cluster import REPLY_S, wait_until
from tests.support.machines import NET, PASSWORD, Machine, write_script
from tests.support.runbooks import Site, sections

DOMAIN = "respkv.test"
APP_PASSWORD = "app-password"
_MACHINES_MAX = 9
_WRITE_INTERVAL_S = 0.1


class SecureMachine(Machine):
    """A machine that is known by its name, and that the test reaches as `admin` with the options `tls`."""

    tls: TlsOptions

    def set_address(self, number: int) -> None:
        super().set_address(number)
        self.host = f"n{number}.{DOMAIN}"

    def address(self, user: str = "", password: str = "") -> Address:
        return Address(self.host, 6379, password, user).with_tls(self.tls)

    def connect(self) -> Client:
        return Client(self.address("admin", PASSWORD), REPLY_S)


class SecureSite(Site):
    """After each runbook, it checks the application's data and the security of every node in `members`."""

    machine_type = SecureMachine

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        hosts = directory / "hosts"
        hosts.write_text("".join(f"{NET}.{number} n{number}.{DOMAIN}\n" for number in range(1, _MACHINES_MAX + 1)))
        subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)  # in the private mount namespace
        configuration = sections("tutorial.md")["4. Configure the nodes"][0]
        configuration = configuration.replace("APP_PASSWORD ~*", "APP_PASSWORD ~app:*")  # key patterns must survive too
        [self.settings] = re.findall(r"<<END\n(.*?)^\[cluster\]", configuration, re.M | re.S)
        self.authority = self._new_authority()
        self.members: list[str] = []
        self.application = Application(self)

    def _new_authority(self) -> Authority:
        directory = next(path for number in itertools.count() if not (path := self.directory / f"ca{number}").exists())
        directory.mkdir()
        return Authority(directory)

    def _install(self, name: str) -> Machine:
        machine = super()._install(name)
        for program in ("redis-cli", "curl"):
            write_script(machine.bin / program, f"echo {program} is not installed; exit 127")
        self._trust(machine, self.authority)
        self.issue(machine)
        return machine

    def issue(self, machine: Machine) -> None:
        """Gives a machine certificates from the current CA: one for its host name, and one for its operator."""
        assert isinstance(machine, SecureMachine)
        directory = machine.root / "etc/respkv"
        for role, host in (("node", machine.host), ("admin", "operator.invalid")):
            for file, suffix in zip(self.authority.issue(role, host), ("crt", "key"), strict=True):
                file.replace(directory / f"{role}.{suffix}")
        files = (str(shutil.copy(directory / name, self.authority.directory / f"{machine.name}-{name}"))
                 for name in ("admin.crt", "admin.key"))  # fmt: skip
        machine.tls = TlsOptions(*files, cacert=str(directory / "ca.crt"))

    @staticmethod
    def _trust(machine: Machine, *authorities: Authority) -> None:
        new = machine.root / "etc/respkv/ca.new"
        new.write_text("".join(each.file.read_text() for each in authorities))
        new.replace(new.with_suffix(".crt"))

    def replace_authority(self) -> None:
        """Follows the steps in "Rotate certificates"."""
        old, self.authority = self.authority, self._new_authority()
        self._reload_authorities(old, self.authority)
        for machine in self._machines.values():
            self.issue(machine)
        self.follow("Rotate certificates")
        self._reload_authorities(self.authority)

    def _reload_authorities(self, *authorities: Authority) -> None:
        for machine in self._machines.values():
            self._trust(machine, *authorities)
            if machine.name in self.members:
                self._reload(machine)
        self.check()

    def _reload(self, machine: Machine) -> None:
        count = machine.log().count("certificates_renewed")
        self.run(machine.name, "systemctl reload respkv")
        wait_until(lambda: machine.log().count("certificates_renewed") > count, "the node has loaded its certificates")

    def run(self, name: str, script: str) -> str:
        script = re.sub(r"10\\?\.0\\?\.0\\?\.(\d)", rf"n\1.{DOMAIN}", script)
        script = script.replace('requirepass = "$PASSWORD"\n', self.settings)
        script = re.sub(r"--url (?!rediss://)(?=\S+:6379)", "--url rediss://admin@", script)
        tls = "".join(f"\nRESPKVCLI_{each}=$RESPKVCLI_{each}" for each in ("CERT", "KEY", "CACERT"))
        script = re.sub(r"^URL=.*", lambda url: url[0].replace("redis://", "rediss://admin@") + tls, script, flags=re.M)
        script = re.sub(r'(?<=join = ")[^"]+', lambda found: "rediss://" + found[0].replace(",", ",rediss://"), script)
        return super().run(name, script)

    def variables(self, machine: Machine) -> dict[str, str]:
        files = {"CERT": "admin.crt", "KEY": "admin.key", "CACERT": "ca.crt"}
        found = {f"RESPKVCLI_{name}": machine.localize(f"/etc/respkv/{file}") for name, file in files.items()}
        return super().variables(machine) | found | {"APP_PASSWORD": APP_PASSWORD}

    def follow(
        self,
        title: str,
        *,
        on: str = "",
        meanwhile: Callable[[], object] = lambda: None,
        renamed: Mapping[str, str] | None = None,
        members: str | None = None,
    ) -> str:
        """Like `Site.follow`. `members` are the nodes that serve afterwards, if the runbook changes them."""
        output = super().follow(title, on=on, meanwhile=meanwhile, renamed=renamed)
        self.members = self.members if members is None else members.split()
        self.check()
        return output

    def check(self) -> None:
        """Asserts that each member serves all acknowledged writes, and only to clients that have identified."""
        if self.members:
            self.application.wait_for_a_write()
        for name in self.members:
            self.application.check(name)
            with Client(self.address(name)) as anonymous, pytest.raises(ClientError, match="NOAUTH"):
                anonymous.call("GET", "app:0")
            for port in (6379, 7379):
                secure = replace(self.address(name), port=port)
                for address in (
                    replace(secure, tls=None),
                    secure.with_tls(TlsOptions(cacert=secure.tls_options.cacert)),
                ):
                    with pytest.raises(ClientError) as refusal, Client(address, REPLY_S) as stranger:
                        stranger.call("PING")
                    assert not refusal.value.code, f"{name} has answered on port {port}"

    def address(self, name: str, user: str = "", password: str = "") -> Address:
        machine = self[name]
        assert isinstance(machine, SecureMachine)
        return machine.address(user, password)


class Application:
    """Writes numbered keys as the restricted user `app`, through each member in turn.

    Attributes:
        acknowledged: the numbers of the keys whose writes have succeeded.
    """

    def __init__(self, site: SecureSite) -> None:
        self.acknowledged: list[int] = []
        self._site = site
        self._turn = threading.Lock()
        self._refusals: list[str] = []
        threading.Thread(target=self._write, daemon=True).start()

    def _connect(self, name: str) -> Client:
        return Client(self._site.address(name, "app", APP_PASSWORD), REPLY_S)

    def _write(self) -> None:
        pace = threading.Event()
        for number in itertools.count():
            pace.wait(_WRITE_INTERVAL_S)
            with self._turn:
                if members := self._site.members:
                    self._set(members[number % len(members)], number)

    def _set(self, name: str, number: int) -> None:
        try:
            with self._connect(name) as client:
                client.call("SET", f"app:{number}", str(number))
            self.acknowledged.append(number)
        except ClientError as error:
            if error.code in ("NOAUTH", "NOPERM", "WRONGPASS"):
                self._refusals.append(f"{name}: {error}")
        except ValueError:  # its certificate is being replaced
            pass

    @contextmanager
    def paused(self) -> Iterator[None]:
        with self._turn:
            yield

    def wait_for_a_write(self) -> None:
        count = len(self.acknowledged)
        wait_until(lambda: len(self.acknowledged) > count, "the application can write")

    def check(self, name: str) -> None:
        """Asserts that a node serves every acknowledged write, and confines the user to its own keys."""
        numbers = list(self.acknowledged)

        def read() -> list[bytes | None]:
            with self._connect(name) as client:
                values: list[bytes | None] = client.call("MGET", *(f"app:{number}" for number in numbers))
                with pytest.raises(ClientError, match="NOPERM"):
                    client.call("GET", "key:0")
            return values

        values = wait_until(read, f"the application can read through {name}")
        assert [number for number, value in zip(numbers, values, strict=True) if value != b"%d" % number] == []
        assert self._refusals == []
