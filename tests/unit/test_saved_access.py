"""The files of `respkv cluster` keep the restrictions that its environment has set."""

from __future__ import annotations

import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from respkv.cli import cluster
from respkv.cli.cluster_files import ClusterFlags, node_files
from respkv.config import Config, ConfigError, load

Init = Callable[..., list[Config]]
AWKWARD = 'a "b" \\c \x7f é 😀 # d'
FLAGS = {"nodes": ClusterFlags(), "processes": ClusterFlags(processes="2")}
both_modes = pytest.mark.parametrize("flags", FLAGS.values(), ids=FLAGS)


@pytest.fixture
def flags() -> ClusterFlags:
    return FLAGS["nodes"]


@pytest.fixture
def init(flags: ClusterFlags, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Init:
    """Runs `respkv cluster --init-only` with some variables, and loads each node's file without them."""

    def run(**variables: str) -> list[Config]:
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            assert cluster.run(tmp_path / "data", flags, init_only=True) == 0
        return [load(file, {}) for file in node_files(tmp_path / "data")]

    return run


def prepend(file: Path, lines: str) -> None:
    file.write_text(f"{lines}\n{file.read_text()}")


@both_modes
def test_a_node_that_is_started_by_hand_has_the_same_restrictions(init: Init) -> None:
    variables = {"REQUIREPASS": AWKWARD, "USER": "app on >pw +get", "RENAME_COMMAND": 'KEYS ""', "ENABLE_SCRIPTS": "no"}
    init(**{f"RESPKV_{name}": value for name, value in variables.items()}, RESPKV_PROTECTED_MODE="no")
    for config in init(RESPKV_REQUIREPASS=""):
        assert (config.requirepass, config.user, config.rename_command) == (AWKWARD, ("app on >pw +get",), ('KEYS ""',))
        assert (config.enable_scripts, config.protected_mode) == (False, True)


@both_modes
def test_a_later_value_replaces_the_saved_one(init: Init, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    init()
    init(RESPKV_REQUIREPASS="first", RESPKV_USER="leaver on >pw")
    monkeypatch.chdir(tmp_path)
    Path("password").write_text("second\n")
    configs = init(RESPKV_REQUIREPASS_FILE="password", RESPKV_USER="app on >pw")
    assert {(config.requirepass, config.user) for config in configs} == {("second", ("app on >pw",))}
    assert {config.requirepass for config in init(RESPKV_REQUIREPASS="third")} == {"third"}


def test_a_file_becomes_private_when_it_gets_a_password(init: Init) -> None:
    file = init()[0].file
    file.chmod(0o644)
    init(RESPKV_REQUIREPASS="hush")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_the_operators_lines_are_kept(init: Init) -> None:
    prepend(init()[0].file, 'requirepass = "own"\nuser = ["app on >pw"]\nenable-scripts = false')
    assert [config.requirepass for config in init(RESPKV_REQUIREPASS="other")] == ["own", "other", "other"]
    with pytest.raises(ConfigError, match="RESPKV_USER: cannot be saved"):
        init(RESPKV_USER="default off")


def test_a_recreated_file_has_the_options_of_the_other_nodes(init: Init) -> None:
    for config in init(RESPKV_SENTINEL_PASSWORD="saved"):
        prepend(config.file, f"requirepass = 'own \\'\ntls-port = {config.port}\nenable-scripts = false")
        config.file.write_text(config.file.read_text().replace(f'"{config.cluster.secret}"', f"'\\\"{'5f' * 32}'"))
    config.file.unlink()
    first, _, third = init(RESPKV_SENTINEL_PASSWORD="new")
    assert (third.requirepass, third.tls_port, third.enable_scripts) == ("own \\", third.port, False)
    assert (third.cluster, third.sentinel_password) == (first.cluster, "new")


@both_modes
@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [("REDIS_PASSWORD", "hush", "does not read this variable"), ("RESPKV_REQUIREPASS", "\udcff", "not valid UTF-8")],
)
def test_a_password_that_cannot_be_used_creates_no_files(
    init: Init, tmp_path: Path, name: str, value: str, reason: str
) -> None:
    with pytest.raises(ConfigError, match=reason):
        init(**{name: value})
    assert not list(tmp_path.rglob("*.toml"))


def test_a_tls_port_in_the_environment_does_not_yield_a_plaintext_cluster(init: Init) -> None:
    with pytest.raises(ConfigError, match="RESPKV_TLS_PORT: cannot apply to several nodes"):
        init(RESPKV_TLS_PORT="7001")


@pytest.mark.parametrize("flags", [FLAGS["processes"]])
def test_a_machine_is_not_created_with_a_guessable_secret(init: Init) -> None:
    with pytest.raises(ConfigError, match="can be guessed"):
        init(RESPKV_CLUSTER_SECRET="1234")
    assert init(RESPKV_CLUSTER_SECRET="5f" * 32)[0].cluster.secret == "5f" * 32
