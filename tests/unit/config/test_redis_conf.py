"""A `redis.conf` and the flags of redis-server as sources of the configuration."""

from __future__ import annotations

import io
from hashlib import sha256
from pathlib import Path
from unittest.mock import Mock

import pytest

from respkv import health
from respkv.cli.credentials import masked
from respkv.config import Config, ConfigError, Live, load
from respkv.config.redis_conf import Reader
from respkv.config.redis_flags import redis_flags
from respkv.config.rewrite import rewritten
from respkv.text import quoting


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def loaded(text: str, **flags: str) -> Config:
    Path("redis.conf").write_text(text)
    return load(Path("redis.conf"), {}, flags)


def warnings(config: Config) -> str:
    return "\n".join(map(str, config.warnings))


def test_quoting_units_and_letter_case() -> None:
    config = loaded('# a = 1\n MaxMemory 2MB\r\nrequirepass " a\\x41 #\\"b"\nbind 127.0.0.1 -::1\nLOGLEVEL Warning\n')
    assert (config.maxmemory_bytes, config.requirepass) == (2 << 20, ' aA #"b')
    assert (config.bind, config.log_level) == ("127.0.0.1 -::1", "warning")


def test_maxmemory_gets_a_warning_only_if_it_does_not_count_values() -> None:
    assert "does not count values" in warnings(loaded("maxmemory 1gb\n"))
    assert "does not count values" not in warnings(loaded("maxmemory 1gb\nmaxmemory-policy allkeys-lru\n"))


def test_toml_is_recognized_by_its_content() -> None:
    assert loaded("# comment\nport = 7000\n").port == 7000


def test_repeated_directives() -> None:
    config = loaded(
        "port 7000\nport 7001\nrename-command KEYS ''\nrename-command CONFIG c\n"
        "client-output-buffer-limit normal 1k 0 0\nclient-output-buffer-limit pubsub 2k 0 0\n"
    )
    assert (config.port, config.rename_command) == (7001, ('KEYS ""', "CONFIG c"))
    limits = config.client_output_buffer
    assert (limits.normal.hard_bytes, limits.pubsub.hard_bytes) == (1000, 2000)


def test_includes_and_paths_are_relative_to_dir() -> None:
    Path("data").mkdir()
    Path("data/a.conf").write_text("timeout 1\nmaxclients 5\n")
    Path("data/b.conf").write_text("timeout 2\n")
    config = loaded("aclfile users.acl\ndir data\ninclude *.conf\ninclude none/*.conf\nlogfile ''\n")
    assert (config.timeout_s, config.maxclients) == (2, 5)
    assert (config.aclfile, config.log_file) == (Path("data/users.acl"), None)


def test_spaces_in_a_password_do_not_become_rules() -> None:
    config = loaded('user u on ">a +@all" "(+get ~a)"\n')
    assert config.user == (f"u on #{sha256(b'a +@all').hexdigest()} (+get ~a)",)


def test_settings_without_effect_and_overridden_settings_are_listed() -> None:
    found = warnings(loaded("save 60 1\nsave 5 9\nappendonly no\npidfile x\nbind ::1\n", bind="127.0.0.1"))
    assert "have no effect: save, appendonly, pidfile\n" in found
    assert "redis.conf:3: appendonly: has no effect: respkv always stores" in found
    assert "redis.conf:5: bind: is overridden" in found


@pytest.mark.parametrize(
    "line",
    [
        "replicaof localhost 1", "slaveof localhost 1", "cluster-enabled yes", "cluster-port 16379", "port 0",
        "min-slaves-to-write 1", "loadmodule x.so", "tls-ciphersuites x",
        "unixsocketgroup g", "requirepas hunter2", "requirepass hunter2 x", "requirepass", "databases 17",
        "appendonly maybe", "include missing.conf", "include redis.conf", "user u '~hunter2 +@all'",
    ],
)  # fmt: skip
def test_refusals_name_the_directive_and_its_line(line: str) -> None:
    with pytest.raises(ConfigError, match=f"^redis.conf:2: {line.split(maxsplit=1)[0]}: ") as error:
        loaded(f"timeout 1\n{line}\n")
    assert "hunter2" not in str(error.value)


def test_the_directives_of_redis_8_10_are_ignored_unless_they_load_or_protect_data() -> None:
    lines = ['backupdirname "backupdir"', "backup-sealed-ttl 0", "hash-rdb-load-template-disassembly-threshold 0"]
    lines += [f"hash-{kind}{end}-template-entries 0" for kind in ("", "rdb-load-") for end in ("min", "max")]
    assert "have no effect: backupdirname" in warnings(loaded("\n".join([*lines, "repl-compression 3"])))
    for line in ("preload-file rdb:/dump.rdb", "tls-expected-peer-name node.example"):
        with pytest.raises(ConfigError, match="remove this setting"):
            loaded(line)


def test_unbalanced_quotes_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"^redis.conf:1: unbalanced quotes$"):
        loaded('requirepass "hunter2\n')


def test_port_0_leaves_no_plaintext_client_port() -> None:
    config = loaded("port 0\ntls-port 6380\n")
    assert (config.port, config.tls_port, config.cluster_port, config.tls_cluster_port) == (6380, 6380, 7380, 7380)
    config = loaded("port 0\ntls-port 6380\ntls-cluster-port 9000\n")
    assert (config.cluster_port, config.tls_cluster_port) == (9000, 9000)


def test_config_rewrite_keeps_the_format_and_overrides_includes() -> None:
    Path("more.conf").write_text("timeout 3\n")
    live = Live(loaded("# note\nTimeout 1\nsave 60 1\nloglevel debug\ninclude more.conf"))
    changes = {"timeout": "9", "loglevel": "notice", "requirepass": 'a "\\\n\u00e9', "maxmemory-clients": "5%"}
    live.set(changes | {"client-output-buffer-limit": "normal 1 2 3", "latency-tracking-info-percentiles": ""})
    file, data = rewritten(live.config, live.changed)
    assert data.startswith(b"# note\nsave 60 1\ninclude more.conf\n")
    assert b"\nloglevel notice\n" in data
    file.write_bytes(data)
    assert load(file, {}) == live.config
    assert rewritten(live.config, live.changed)[1] == data


def test_flags_of_redis_server() -> None:
    words = ["--save", "60", "1", "--appendonly", "yes", "--loglevel", "warning", "--logfile=x.log"]
    flags = redis_flags([*words, "--rename-command", "KEYS", "", "--rename-command", "CONFIG", "c"])
    config = load(None, {}, flags)
    assert (config.log_level, config.log_file) == ("warning", Path("x.log"))
    assert config.rename_command == ('KEYS ""', "CONFIG c")
    assert warnings(config) == "flags: these Redis settings have no effect: --save, --appendonly"
    assert redis_flags(["--port", "1"]) is None
    assert redis_flags(["redis.conf", "--help"]) is None


def test_flags_with_several_arguments_need_no_other_flag_of_redis() -> None:
    def parsed(*words: str):
        return load(None, {}, redis_flags(["--port", "1", *words]))

    assert parsed("--rename-command", "FLUSHALL", "").rename_command == ('FLUSHALL ""',)
    assert parsed("--bind", "127.0.0.1", "-::1") == load(None, {}, {"port": "1", "bind": "127.0.0.1 -::1"})
    assert len(parsed("--user", "a on", "--user", "b on").user) == 2
    limit = ("pubsub", "1mb", "1mb", "10")
    assert parsed("--client-output-buffer-limit", *limit) == load(
        None, {}, {"port": "1", "client-output-buffer-limit": " ".join(limit)}
    )


@pytest.mark.parametrize(
    "text",
    [
        (
            "user default off\nuser app on >old\nrename-command FLUSHALL ''\nrename-command CONFIG c\n"
            "client-output-buffer-limit pubsub 1k 0 0\n"
        ),
        (
            """user = ["default off", "app on >old"]\nrename-command = ['FLUSHALL ""', "CONFIG c"]\n"""
            "client-output-buffer-limit = 'pubsub 1k 0 0'\n"
        ),
    ],
    ids=["redis.conf", "toml"],
)
def test_flags_and_variables_add_to_cumulative_options(text: str) -> None:
    Path("file").write_text(text)
    environ = {"RESPKV_USER": "monitor on", "RESPKV_CLIENT_OUTPUT_BUFFER_LIMIT": "replica 2k 0 0"}
    flags = {"user": "app on >new", "rename-command": 'config ""', "client-output-buffer-limit": "3k"}
    config = load(Path("file"), environ, flags)
    assert config.user == ("default off", "monitor on", "app on >new")
    assert config.rename_command == ('FLUSHALL ""', 'config ""')
    assert str(config.client_output_buffer) == "normal 3000 0 0 slave 2000 0 0 pubsub 1000 0 0"
    assert "overridden" not in warnings(config)


def test_an_empty_flag_keeps_the_users_of_the_file() -> None:
    assert loaded("user default off\n", user="").user == ("default off",)


def test_a_flag_and_its_value_may_be_one_argument() -> None:
    words = ["--maxmemory 100mb", '--requirepass "a b"', '--save ""', "--user al on", ">pw", "--dir=c d", "--port", "1"]
    config = load(None, {}, redis_flags(words))
    assert (config.maxmemory_bytes, config.requirepass, config.user) == (100 << 20, "a b", ("al on >pw",))
    assert (config.dir, config.port) == (Path("c d"), 1)


@pytest.mark.parametrize("text", ["dir d\nport 1\nuser default off\n", 'dir = "d"\nport = 1\nuser = ["default off"]\n'])
def test_included_files_come_between_the_file_and_the_flags(text: str) -> None:
    Path("file").write_text(text)
    Path("a.conf").write_text("port 2\ntimeout 2\nuser a on\nlogfile x.log\n")
    Path("b1.conf").write_text("user b on\n")
    flags = redis_flags(["--timeout", "3", "--include", "a.conf", "--include", "b*.conf"])
    config = load(Path("file"), {}, flags)
    assert (config.port, config.timeout_s, config.log_file) == (2, 3, Path("d/x.log"))
    assert config.user == ("default off", "a on", "b on")
    assert load(None, {}, flags).user == ("a on", "b on")


@pytest.mark.parametrize("path", ["missing.conf", ""])
def test_an_unreadable_included_file_is_refused(path: str) -> None:
    with pytest.raises(ConfigError, match=r"^--include: "):
        load(None, {}, redis_flags(["--include", path]))


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("- --port 7005", b"requirepass secret\nport 1"),
        ("--port 7005 -", b'requirepass = "secret"'),
        ("redis.conf -", b"requirepass secret"),
    ],
)
def test_a_dash_reads_standard_input(words: str, text: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    loaded("port 7005\nrequirepass other\n")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text)))
    assert health.configuration(["respkv", "server", *words.split()]).port == 7005
    flags = redis_flags(words.split()) or {}
    file = Path(flags.pop("config")) if "config" in flags else None
    config = load(file, {}, flags)
    assert (config.port, config.requirepass, config.file) == (7005, "secret", file)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"\n")))
    with pytest.raises(ConfigError, match="standard input is empty"):
        load(file, {}, flags)


def test_a_dash_may_be_the_value_of_the_last_flag() -> None:
    assert redis_flags(["redis.conf", "--requirepass", "-"]) == {"config": "redis.conf", "requirepass": "-"}


def test_every_argument_of_a_user_flag_is_masked() -> None:
    assert masked(["--user", "u", ">pw", "--port", "1"]) == ["--user", "*", "***", "--port", "1"]


def test_the_health_check_reads_the_same_command_line() -> None:
    loaded("port 7005\n")
    assert health.configuration(["respkv", "server", "redis.conf", "--save", "60", "1"]).port == 7005


@pytest.mark.parametrize("level", ["debug", "verbose", "notice", "warning", "nothing"])
def test_config_set_accepts_the_same_log_levels_as_the_file(level: str) -> None:
    live = Live(loaded(""))
    live.set({"loglevel": level})
    assert live.config.log_level == loaded(f"loglevel {level}").log_level
    assert live.parameters()["loglevel"].value == ("notice" if level == "verbose" else level)


def test_a_value_with_many_hash_signs_is_scanned_once(monkeypatch: pytest.MonkeyPatch) -> None:
    reads = Mock(wraps=quoting._read_quoted)
    monkeypatch.setattr(quoting, "_read_quoted", reads)
    reader = Reader()
    reader.read(Path("redis.conf"), b'requirepass "%b"' % (b" #" * 500))
    assert reader.directives[0].args == [" #" * 500]
    assert reads.call_count < 10
