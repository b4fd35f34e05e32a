"""Tests `respkv.Server` and the pytest fixtures through their public interface."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import redis

import respkv
from respkv.admin.probe import readiness_problem
from respkv.constants.tunables import TUNABLES_VARIABLE
from tests.crash.harness.isolated import isolated, unavailable_reason
from tests.support.cluster import ROOT, wait_until

pytest_plugins = ["pytester"]


def test_the_server_runs_only_inside_its_with_block() -> None:
    with respkv.Server() as server:
        client = server.client(decode_responses=True)
        client.set("greeting", "hello")
        assert redis.Redis.from_url(server.url).get("greeting") == b"hello"
        assert server.directory.is_dir()
        client.close()
    assert not server.directory.exists()
    with pytest.raises(redis.ConnectionError):
        client.ping()


def test_every_shard_has_its_leader_when_the_constructor_returns() -> None:
    with respkv.Server(cluster_shards=8) as server:
        assert readiness_problem(server.address, 10) is None


@pytest.mark.slow
def test_data_persists_in_an_explicit_directory(tmp_path: Path) -> None:
    with respkv.Server(tmp_path / "data", maxmemory="100mb") as server:
        server.client().set("kept", "1")
        assert server.client().config_get("maxmemory") == {"maxmemory": str(100 << 20)}
    server.start()
    try:
        assert server.client().get("kept") == b"1"
    finally:
        server.stop()


@pytest.mark.slow
def test_the_server_supports_unix_sockets_and_asyncio_clients(tmp_path: Path) -> None:
    async def ask(server: respkv.Server) -> bytes:
        async with server.async_client() as client:
            await client.set("a", "1")
            return await client.get("a")

    with respkv.Server(unixsocket=tmp_path / "respkv.sock") as server:
        assert server.url == f"unix://{tmp_path}/respkv.sock"
        assert asyncio.run(ask(server)) == b"1"


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"requirepass": "a b@/"},
        {"requirepass": "--dir"},
        {"bind": ["::1", "127.0.0.1"], "maxmemory": None},
        {"bind": "* -::*"},
        {"unixsocket": "~/respkv.sock"},
    ],
)
def test_the_server_url_is_sufficient_to_connect(
    options: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    with respkv.Server(**options) as server, server.client() as client:
        assert client.ping()


@pytest.mark.slow
def test_start_is_idempotent() -> None:
    with respkv.Server() as server, server.client() as client:
        client.set("a", "1")
        server.start()
        assert client.get("a") == b"1"
        server.stop()
        with server:
            assert client.get("a") is None


@pytest.mark.slow
def test_secrets_appear_in_neither_the_process_list_nor_the_repr(monkeypatch: pytest.MonkeyPatch) -> None:
    commands, popen = [], subprocess.Popen
    monkeypatch.setattr(subprocess, "Popen", lambda command, **more: commands.append(command) or popen(command, **more))
    secrets = {"cluster_secret": "hunter2", "user": ["al on >hunter2 +ping"], "rename_command": "INFO hunter2"}
    with respkv.Server(requirepass="hunter2", **secrets) as server, server.client() as client:
        assert "hunter2" not in f"{commands} {server!r} {server.address!r}"
        assert client.execute_command("hunter2", "server")
        assert client.auth("hunter2", "al")


@pytest.mark.slow
def test_the_password_of_the_programs_own_clients_does_not_concern_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDIS_PASSWORD", "for another server")
    with respkv.Server() as server, server.client() as client:
        assert client.ping()


@pytest.mark.slow
def test_the_server_restarts_after_acl_changed_the_password(tmp_path: Path) -> None:
    with respkv.Server(tmp_path, requirepass="old") as server, server.client() as client:
        client.execute_command("ACL SETUSER default resetpass >new")
    with server, server.client(password="new") as client:
        assert client.ping()


@pytest.mark.slow
def test_start_and_stop_time_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(TUNABLES_VARIABLE, '{"embedded_start_timeout_s": 0, "embedded_stop_timeout_s": 0}')
    os.mkfifo(tmp_path / "log")  # opening it blocks
    with pytest.raises(respkv.ServerError, match="did not start within"):
        respkv.Server(log_file=tmp_path / "log")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_the_node_outlives_the_last_reference_to_its_server(tmp_path: Path) -> None:
    with respkv.Server(tmp_path).client() as client:
        gc.collect()
        assert client.blpop("nothing", 0.2) is None
        os.kill(client.info()["process_id"], signal.SIGKILL)


@pytest.mark.slow
def test_stop_in_a_forked_child_leaves_the_server_running() -> None:
    with respkv.Server() as server, server.client() as client:
        child = os.fork()
        if not child:
            server.stop()
            os._exit(0)
        os.waitpid(child, 0)
        assert server.directory.exists()
        assert client.ping()


@pytest.mark.slow
def test_startup_errors_state_the_cause(tmp_path: Path) -> None:
    with pytest.raises(respkv.ServerError, match="--no-such-option"):
        respkv.Server(no_such_option=True)
    with respkv.Server(tmp_path) as server, pytest.raises(respkv.ServerError, match="in use"):
        respkv.Server(port=server.port)
    (tmp_path / "file").touch()
    with pytest.raises(respkv.ServerError, match="file"):
        respkv.Server(tmp_path / "file")


@pytest.mark.slow
def test_an_explicit_directory_survives_the_exit_of_the_program(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = (
        "import os, respkv; server = respkv.Server(dir='~/data'); print(server.directory, flush=True); os._exit(0)"
    )
    monkeypatch.setenv("HOME", str(tmp_path))
    run = subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, cwd=ROOT, text=True, check=True)
    directory = tmp_path / "data"
    assert run.stdout.strip() == str(directory)
    wait_until(lambda: not (directory / "respkv.pid").exists(), "the end of the node")
    with respkv.Server(directory):
        assert "node_stopped" in (directory / "respkv.log").read_text()


@pytest.mark.slow
def test_temporary_data_is_removed_if_the_program_exits_during_startup(tmp_path: Path) -> None:
    program = "import os; from respkv import embedded as e; e._wait_until_started = lambda *_: os._exit(0); e.Server()"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, env=os.environ | {"TMPDIR": str(tmp_path)}, check=True)
    wait_until(lambda: not list(tmp_path.iterdir()), "the end of the data", 30)


@pytest.mark.slow
def test_the_server_exits_when_the_program_is_killed() -> None:
    """This holds even if a forked child of the program is still running."""
    program = (
        "import os, respkv, time; server = respkv.Server(); child = os.fork() or time.sleep(1000); "
        "print(child, server.directory, flush=True); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT, text=True
    ) as process:
        assert process.stdout is not None
        child, path = process.stdout.readline().split()
        directory = Path(path)
        node = int((directory / "respkv.pid").read_text().split()[0])
        process.send_signal(signal.SIGKILL)
    try:
        wait_until(lambda: not directory.exists(), "the end of the data", 30)
    finally:
        os.kill(int(child), signal.SIGKILL)

    def has_ended() -> bool:
        try:
            os.kill(node, 0)
        except ProcessLookupError:
            return True
        return Path(f"/proc/{node}/stat").read_text().rpartition(") ")[2][0] == "Z"

    wait_until(has_ended, "the end of the node")


@pytest.mark.slow
def test_fixtures_give_each_test_an_empty_server(pytester: pytest.Pytester) -> None:
    """Uses the options from the example in docs/embedded.md."""
    manual = (ROOT / "docs" / "embedded.md").read_text()
    pytester.makeconftest("import pytest\n" + manual.rpartition("```python\n")[2].partition("```")[0])
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.parametrize("turn", range(4))
        def test_counts(respkv_client, turn):
            assert respkv_client.incr("visits") == 1
            assert respkv_client.config_get("maxmemory") == {"maxmemory": str(100 << 20)}
        """
    )
    pytester.runpytest_subprocess("-n", "2").assert_outcomes(passed=4)


@pytest.mark.slow
def test_blocked_clients_and_scripts_left_by_a_test_do_not_affect_the_next(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import threading
        import time

        import pytest

        LIBRARY = "#!lua name=a\\nredis.register_function('a', function() end)"

        def leave(server, *command):
            def run():
                with server.client() as client:
                    client.execute_command(*command)
            threading.Thread(target=run, daemon=True).start()

        @pytest.mark.parametrize("turn", range(2))
        def test_leaves_much(respkv_client, respkv_server, turn):
            respkv_client.rpush("queue", "job")
            assert respkv_client.lpop("queue") == b"job"
            respkv_client.function_load(LIBRARY)
            leave(respkv_server, "BLPOP", "queue", 0)
            while not respkv_client.info("clients")["blocked_clients"]:
                time.sleep(0.01)
            leave(respkv_server, "EVAL", "while true do end", 0)
            while respkv_client.function_stats()[1] is None:
                time.sleep(0.01)
        """
    )
    pytester.runpytest_subprocess("-p", "no:xdist").assert_outcomes(passed=2)


@pytest.mark.slow
def test_fixtures_recover_from_whatever_a_test_does_to_the_server(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(TUNABLES_VARIABLE, '{"fixture_cleanup_timeout_s": 5}')
    pytester.makepyfile(
        """
        import os
        import signal
        import socket
        import time

        import pytest

        LIBRARY = "#!lua name=a\\nredis.register_function('f', function() redis.call('SET', 0, 1) while 1 do end end)"
        OPEN = []

        def run_function(server, client):
            client.function_load(LIBRARY)
            OPEN.append(socket.create_connection(("127.0.0.1", server.port)))
            OPEN[-1].sendall(b"FCALL f 0\\r\\n")
            while client.function_stats()[1] is None:
                time.sleep(0.01)

        def send(*commands):
            return lambda server, client: [client.execute_command(*command.split()) for command in commands]

        @pytest.mark.parametrize("damage", [
            run_function,
            send("CLIENT PAUSE 999999 WRITE"),
            send("ACL SETUSER default resetpass >new"),
            send("CLIENT PAUSE 999999 ALL"),
            lambda server, client: server.stop(),
            lambda server, client: os.kill(client.info()["process_id"], signal.SIGSTOP),
            send(),
        ])
        def test_damages(respkv_client, respkv_server, damage):
            assert respkv_client.incr("k") == 1
            damage(respkv_server, respkv_client)

        @pytest.mark.parametrize("attempt", range(2))
        def test_uses_only_the_server(respkv_server, attempt):
            with respkv_server.client() as client:
                assert client.ping()
            respkv_server.stop()
        """
    )
    pytester.runpytest_subprocess("-p", "no:xdist").assert_outcomes(passed=9)


def test_fixtures_keep_settings_and_users_between_tests(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        def test_configures(respkv_client):
            respkv_client.config_set("maxmemory", "100mb")
            respkv_client.execute_command("ACL SETUSER app on")

        def test_finds_the_configuration(respkv_client):
            assert respkv_client.config_get("maxmemory") == {"maxmemory": str(100 << 20)}
            assert "app" in respkv_client.acl_users()
        """
    )
    pytester.runpytest_subprocess("-p", "no:xdist").assert_outcomes(passed=2)


@pytest.mark.slow
def test_a_temporary_server_accepts_writes_on_a_small_file_system(tmp_path: Path) -> None:
    if reason := unavailable_reason():
        pytest.skip(reason)
    program = (
        "import respkv, time\n"
        "with respkv.Server() as server:\n"
        "    for number in range(20):\n"
        "        server.client().set(number, bytes(200_000))\n"
        "        time.sleep(0.02)  # the node polls the free space\n"
    )
    on_tmpfs = ["sh", "-c", 'mount -t tmpfs -o size=64m tmpfs "$0" && TMPDIR="$0" exec "$@"', str(tmp_path)]
    done = subprocess.run(isolated([*on_tmpfs, sys.executable, "-c", program]), capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
