"""Checks `atoll lock`, `atoll watch --exec` and the HTTP locks on real processes and terminals."""

import contextlib
import http.client
import json
import os
import pty
import re
import select
import signal
import subprocess
import time
import uuid
from pathlib import Path

import pytest

from commands import TIMEOUT_S, atoll, until

KEY = "job"
LOCK = ["atoll", "lock", KEY, "--bucket=locks"]
# A job that records its process ID and runs until the file `stop` exists.
LOOP = "echo $$ > pid.new; mv pid.new pid; until [ -e stop ]; do sleep 0.05; done"


class Lock:
    """Accesses one lock through the command line and through HTTP."""

    def __init__(self, cluster, spawn):
        self.cluster = cluster
        self.spawn = spawn

    def start(self, *command, **options):
        """Starts a process in its own process group, with the default action for every signal."""
        return self.spawn("env", "--default-signal", *command, process_group=0, **options)

    def run(self, script, *flags, **options):
        """Starts `atoll lock` with a shell script as its job."""
        return self.start(*LOCK, *flags, "--", "sh", "-c", script, **options)

    def try_acquire(self):
        return code(self.run("true", stderr=subprocess.DEVNULL))

    def send(self, method, query="", request_id=None):
        address = self.cluster.url.removeprefix("http://")
        connection = http.client.HTTPConnection(address, timeout=TIMEOUT_S)
        headers = {"Authorization": f"Bearer {self.cluster.token}"}
        if request_id:
            headers["Idempotency-Key"] = request_id
        connection.request(method, f"/v1/buckets/locks/locks/{KEY}?{query}", headers=headers)
        return connection

    def api(self, method, query="", request_id=None):
        return receive(self.send(method, query, request_id))

    def until_waiters(self, count):
        until(f"{count} waiters", lambda: len(self.api("GET")[1]["waiters"]) == count)

    def until_free(self):
        until("the release of the lock", lambda: self.try_acquire() == 0)


@pytest.fixture
def lock(start_cluster, spawn, cleanup):
    cluster = start_cluster("--nodes 3")
    atoll("bucket create locks --kind strong --timeout 10s")
    cleanup.callback(Path("stop").touch)
    return Lock(cluster, spawn)


def code(process):
    return process.wait(TIMEOUT_S)


def until_exists(name):
    until(f"the file {name}", Path(name).exists)


def until_ended(pid):
    until(f"the end of process {pid}", lambda: state(pid) == "Z")


def job_pid():
    until_exists("pid")
    return int(Path("pid").read_text())


def state(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0]
    return "Z"


def receive(connection):
    response = connection.getresponse()
    return response.status, json.loads(response.read() or "{}")


class Terminal:
    """A program on a new pseudoterminal; by default, an interactive shell."""

    def __init__(self, *command):
        self.pid, self.fd = pty.fork()
        if self.pid == 0:
            command = command or ["bash", "--norc", "--noediting", "+o", "history", "-i"]
            os.environ["L"] = f"atoll lock {KEY} --bucket locks"
            os.execvp("env", ["env", "--default-signal", *command])
        self.text = ""

    def type(self, text):
        os.write(self.fd, text.encode())

    def expect(self, pattern):
        while not (match := re.search(pattern, self.text)):
            assert select.select([self.fd], [], [], TIMEOUT_S)[0], f"no {pattern} in {self.text}"
            self.text += os.read(self.fd, 4096).decode()
        self.text = self.text[match.end() :]

    def close(self):
        if self.fd is not None:
            os.close(self.fd)
            self.fd = None


@pytest.fixture
def open_terminal(lock, cleanup):
    return lambda *command: cleanup.enter_context(contextlib.closing(Terminal(*command)))


@pytest.mark.parametrize(
    "name", ["TERM", "INT", "HUP", "QUIT", "USR1", "USR2", "ALRM", "RTMIN", "RTMAX"]
)
def test_signal_is_forwarded_and_the_lock_outlasts_the_group(lock, name):
    number = signal.Signals[f"SIG{name}"]
    Path("worker").write_text(f"trap 'touch got' {name}; {LOOP}")
    # The shell dies from the signal, but its background worker continues.
    holder = lock.run("ulimit -c 0; env --default-signal sh worker 2>/dev/null & wait")
    job_pid()
    holder.send_signal(number)
    until_exists("got")
    assert lock.try_acquire() == 8
    Path("stop").touch()
    assert code(holder) == 128 + number


def test_ignored_signals_stay_ignored(lock):
    command = [*LOCK, "--", "sh", "-c", f"{LOOP}; exit 3"]
    holder = lock.start("env", "--ignore-signal=HUP,INT", *command)
    for pid in job_pid(), holder.pid:
        os.kill(pid, signal.SIGHUP)
        os.kill(pid, signal.SIGINT)
    Path("stop").touch()
    assert code(holder) == 3


@pytest.mark.parametrize(("name", "expected"), [("KILL", -9), ("STOP", 14)])
def test_job_ends_before_the_lease_if_the_wrapper_is_killed_or_stopped(lock, name, expected):
    holder = lock.run(f"trap '' TERM; kill -{name} $PPID; {LOOP}", "--ttl=3s")
    pid = job_pid()
    assert code(lock.run(f"! grep -qs . /proc/{pid}/cmdline", "--wait")) == 0
    holder.send_signal(signal.SIGCONT)
    assert code(holder) == expected


def test_closed_output_does_not_affect_the_exit_code(lock):
    holder = lock.run(LOOP, "--ttl=3s", stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    holder.stdout.close()
    holder.stderr.close()
    job_pid()
    atoll("lock", "break", KEY, "--bucket=locks")
    assert code(holder) == 14


def test_waiters_are_served_in_order_despite_dead_and_cancelled_ones(lock):
    holder = lock.run(LOOP)
    job_pid()
    waiters = []
    for number in range(8):
        waiters.append(lock.run(f"echo {number} >> order", "--wait"))
        lock.until_waiters(number + 1)
    waiters[3].send_signal(signal.SIGTERM)
    assert code(waiters[3]) == 143
    assert len(lock.api("GET")[1]["waiters"]) == 7
    waiters[0].kill()
    Path("stop").touch()
    assert code(holder) == 0
    assert code(lock.run("echo last >> order", "--wait")) == 0
    assert Path("order").read_text().split() == ["1", "2", "4", "5", "6", "7", "last"]


def test_holder_keeps_its_lock_while_many_clients_queue(lock):
    holder = lock.run(LOOP, "--ttl=5s")
    job_pid()
    waiters = [lock.send("POST", f"wait=5m&holder={number}") for number in range(110)]
    lock.until_waiters(100)
    Path("stop").touch()
    assert code(holder) == 0
    tokens = []
    while waiters:
        [ready] = select.select([waiter.sock for waiter in waiters], [], [], TIMEOUT_S)[0]
        [waiter] = [waiter for waiter in waiters if waiter.sock is ready]
        waiters.remove(waiter)
        tokens.append(int(receive(waiter)[1]["token"]))
        assert lock.api("DELETE", f"token={tokens[-1]}")[0] == 204
    assert tokens == sorted(set(tokens))


def test_job_reads_the_terminal_and_returns_it(lock, open_terminal):
    terminal = open_terminal()
    job = "$L -- sh -c 'read a; echo got-$a'"
    for line in job, f"{job} | cat", f'sh -c "{job.replace("$a", "X")}; read b; echo then-\\$b"':
        terminal.type(f"{line}; echo code-$?\none\n" + "two\n" * ("read b" in line))
        terminal.expect("then-two" if "read b" in line else "got-one")
        terminal.expect("code-0")


def test_pager_reads_the_terminal_after_the_job_has(lock, open_terminal):
    terminal = open_terminal()
    pager = "{ read a; read b </dev/tty; touch stop; echo $a-$b; }"
    terminal.type(f"$L -- sh -c 'read a; echo $a; {LOOP}' | sh -c '{pager}'\none\ntwo\n")
    until_exists("stop")
    lock.until_free()


def test_background_job_stops_for_input_until_fg(lock, open_terminal):
    terminal = open_terminal()
    terminal.type("set -b; $L -- sh -c 'read a; echo got-$a' &\n")
    terminal.expect("Stopped")
    terminal.type("fg; echo code-$?\none\n")
    terminal.expect("got-one")
    terminal.expect("code-0")


def test_ctrl_c_ends_the_job_and_the_calling_script(lock, open_terminal):
    terminal = open_terminal()
    Path("job").write_text(LOOP)
    for line, keys, expected in [
        ("$L -- sh job", "\x03", 130),
        ("ulimit -c 0; $L -- sh job", "\x1c", 131),
        ("bash -c '$L -- sh job; touch continued'", "\x03", 130),
        ("bash -c '$L -- sh -c \"stty sane; . ./job\"; touch continued'", "\x03", 130),
    ]:
        terminal.type(f"{line}\n")
        pid = job_pid()
        terminal.type(keys)
        until_ended(pid)
        terminal.type("echo code-$?\n")
        terminal.expect(f"code-{expected}")
        assert lock.api("GET")[1]["holder"] is None, line
        assert not Path("continued").exists(), line
        os.remove("pid")


def test_suspended_job_continues_only_if_the_lock_is_still_its_own(lock, open_terminal):
    terminal = open_terminal()
    for suffix, is_taken, expected in ("", False, 0), ("</dev/null", False, 0), ("", True, 14):
        # Not dash, which cannot stop while it waits for a stopped child in vfork.
        terminal.type(f"$L --ttl 3s -- bash -c '{LOOP}; touch done' {suffix}\n")
        pid = job_pid()
        terminal.type("\x1a")
        terminal.expect("Stopped")
        until("the end of the lease", lambda: lock.api("GET")[1]["holder"] is None)
        assert state(pid) == "T"
        assert not is_taken or lock.try_acquire() == 0
        Path("stop").touch()
        terminal.type("fg; echo code-$?\n")
        terminal.expect(f"code-{expected}")
        assert Path("done").exists() != is_taken
        for file in "pid", "stop", "done":
            Path(file).unlink(missing_ok=True)


@pytest.mark.parametrize("leader", ["atoll", "shell"])
def test_hangup_reaches_the_group_and_the_lock_outlasts_it(lock, open_terminal, leader):
    Path("worker").write_text(f"trap 'touch got' HUP; {LOOP}")
    if leader == "atoll":
        terminal = open_terminal(*LOCK, "--", "sh", "-c", "sh worker; true")
    else:
        terminal = open_terminal()
    terminal.type("$L -- sh -c 'sh worker; true'\n")
    job_pid()
    terminal.close()
    until_exists("got")
    assert lock.try_acquire() == 8
    Path("stop").touch()
    lock.until_free()


def test_watch_supervises_its_command(lock):
    atoll("put", KEY, "value", "--bucket=locks")
    Path("worker").write_text(f"trap 'touch got' TERM; {LOOP}")
    command = ["atoll", "watch", KEY, "--bucket=locks", "--exec", "sh worker 2>/dev/null &"]
    watch = lock.start(*command, stdout=subprocess.DEVNULL)
    pid = job_pid()
    watch.terminate()
    until_exists("got")
    assert watch.poll() is None
    Path("stop").touch()
    assert code(watch) == 143
    assert state(pid) == "Z"
    os.remove("pid")
    os.remove("stop")
    watch = lock.start(*command, stdout=subprocess.DEVNULL)
    pid = job_pid()
    watch.kill()
    until_ended(pid)
    watch = lock.start(*command[:-1], "touch ran", stdout=subprocess.DEVNULL)
    until_exists("ran")
    watch.terminate()
    assert code(watch) == 143


def test_http_acquisition_is_idempotent_and_excludes_the_command_line(lock):
    request_id = str(uuid.uuid4())
    status, held = lock.api("POST", "holder=ann", request_id)
    assert status == 200
    assert lock.api("POST", "holder=ann", request_id)[1]["token"] == held["token"]
    assert lock.api("POST")[1]["title"] == "lock held"
    assert lock.try_acquire() == 8
    own, other = f"token={held['token']}", f"token={int(held['token']) + 1000}"
    assert [lock.api(method, other)[1]["title"] for method in ("PUT", "DELETE")] == [
        "lock lost"
    ] * 2
    assert [lock.api(method, own)[0] for method in ("PUT", "DELETE", "PUT")] == [200, 204, 409]
    for query in "ttl=1ms", "ttl=forever", "wait=2h", "keep-place", "holder=a%0Ab":
        assert lock.api("POST", query)[0] == 400, query
    assert lock.api("PUT")[0] == 400
    assert lock.api("GET")[1]["holder"] is None
    atoll("put", KEY, "text", "--bucket=locks")
    assert lock.api("POST")[1]["title"] == "not a lock"


def test_http_waiter_keeps_its_place_between_requests_but_not_after_a_disconnect(lock):
    held = lock.api("POST", "ttl=5m")[1]
    request_id = str(uuid.uuid4())
    gone = lock.send("POST", "wait=5m&holder=gone")
    lock.until_waiters(1)
    gone.close()
    lock.until_waiters(0)
    assert lock.api("POST", "wait=100ms&keep-place&holder=ben", request_id)[0] == 409
    later = lock.send("POST", "wait=1m&holder=cat")
    lock.until_waiters(2)
    assert lock.api("DELETE", f"token={held['token']}")[0] == 204
    assert "reserved for ben" in lock.api("POST")[1]["detail"]
    status, held = lock.api("POST", "wait=30s&keep-place&holder=ben", request_id)
    assert status == 200
    assert lock.api("GET")[1]["waiters"] == ["cat"]
    assert lock.api("DELETE", f"token={held['token']}")[0] == 204
    assert receive(later)[1]["holder"] == "cat"


def test_first_caller_after_the_ttl_gets_the_lock_without_any_one_node(lock):
    for node in "n1", "n2", "n3":
        until("the lock", lambda: lock.api("POST", "ttl=2s")[0] == 200)
        atoll("testnet", "kill", node)
        time.sleep(2)  # the TTL; nothing may look at the lock meanwhile
        assert lock.try_acquire() == 0, node
        atoll("testnet", "start", node)


def test_wait_ends_during_an_outage(lock, cleanup):
    assert lock.api("POST", "ttl=5m")[0] == 200
    waiter = lock.run("true", "--wait=5s")
    lock.until_waiters(1)
    atoll("testnet", "pause", "n1", "n2", "n3")
    cleanup.callback(atoll, "testnet", "resume", "n1", "n2", "n3")
    assert code(lock.run("true", "--wait=1s", stderr=subprocess.DEVNULL)) in (4, 7)
    # The code is 4 if the connections reach their idle timeout of 5 s before the wait ends.
    assert code(waiter) in (4, 6, 7, 8), waiter.returncode
