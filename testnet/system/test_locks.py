#!/usr/bin/env python3
"""Checks `atoll lock`, `atoll watch --exec` and the HTTP locks on real processes and terminals.

Usage: .ci/locks PATH-TO-ATOLL [NAME-FRAGMENT...]
"""

import contextlib
import http.client
import json
import os
import pty
import re
import select
import signal
import subprocess
import sys
import tempfile
import time
import traceback
import uuid
from pathlib import Path

TIMEOUT = 60
CHECKS = []
# A job that records its process ID and runs until the file `stop` exists.
LOOP = "echo $$ > pid.new; mv pid.new pid; until [ -e stop ]; do sleep 0.05; done"
cleanup = contextlib.ExitStack()
key = None


def check(function):
    CHECKS.append(function)


def until(condition):
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.03)
    return result


def atoll(*arguments):
    return subprocess.run(["atoll", *arguments], check=True, capture_output=True, text=True).stdout


def start(*arguments, **options):
    """Starts a process in its own process group, with the default action for every signal."""
    command = ["env", "--default-signal", *arguments]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, process_group=0, **options)
    cleanup.callback(process.kill)
    return process


def lock(script, *flags, **options):
    command = ["atoll", "lock", key, "--bucket=locks", *flags, "--", "sh", "-c", script]
    return start(*command, **options)


def code(process):
    return process.wait(TIMEOUT)


def try_lock():
    return code(lock("true", stderr=subprocess.DEVNULL))


def job_pid():
    until(Path("pid").exists)
    return int(Path("pid").read_text())


def state(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0]
    return "Z"


def send(method, query="", id=None):
    connection = http.client.HTTPConnection(address, timeout=TIMEOUT)
    headers = {"Authorization": f"Bearer {token}", **({"Idempotency-Key": id} if id else {})}
    connection.request(method, f"/v1/buckets/locks/locks/{key}?{query}", headers=headers)
    return connection


def receive(connection):
    response = connection.getresponse()
    return response.status, json.loads(response.read() or "{}")


def api(*arguments, **options):
    return receive(send(*arguments, **options))


def until_waiters(count):
    until(lambda: len(api("GET")[1]["waiters"]) == count)


class Terminal:
    """A program on a new pseudoterminal; by default, an interactive shell."""

    def __init__(self, *command):
        self.pid, self.fd = pty.fork()
        if self.pid == 0:
            command = command or ["bash", "--norc", "--noediting", "+o", "history", "-i"]
            os.environ["L"] = f"atoll lock {key} --bucket locks"
            os.execvp("env", ["env", "--default-signal", *command])
        self.text = ""
        cleanup.callback(self.close)

    def type(self, text):
        os.write(self.fd, text.encode())

    def expect(self, pattern):
        while not (match := re.search(pattern, self.text)):
            assert select.select([self.fd], [], [], TIMEOUT)[0], f"no {pattern} in {self.text}"
            self.text += os.read(self.fd, 4096).decode()
        self.text = self.text[match.end() :]

    def close(self):
        if self.fd is not None:
            os.close(self.fd)
            self.fd = None


@check
def every_signal_is_forwarded_and_the_lock_outlasts_the_group():
    for name in "TERM INT HUP QUIT USR1 USR2 ALRM RTMIN RTMAX".split():
        Path("worker").write_text(f"trap 'touch got' {name}; {LOOP}")
        # The shell dies from the signal, but its background worker continues.
        holder = lock("ulimit -c 0; env --default-signal sh worker 2>/dev/null & wait")
        job_pid()
        holder.send_signal(signal.Signals[f"SIG{name}"])
        until(Path("got").exists)
        assert try_lock() == 8, name
        Path("stop").touch()
        assert code(holder) == 128 + signal.Signals[f"SIG{name}"], name
        for file in "pid", "got", "stop":
            os.remove(file)


@check
def ignored_signals_stay_ignored():
    flags = ["--bucket=locks", "--", "sh", "-c", f"{LOOP}; exit 3"]
    holder = start("env", "--ignore-signal=HUP,INT", "atoll", "lock", key, *flags)
    for pid in job_pid(), holder.pid:
        os.kill(pid, signal.SIGHUP)
        os.kill(pid, signal.SIGINT)
    Path("stop").touch()
    assert code(holder) == 3


@check
def job_ends_before_the_lease_if_the_wrapper_is_killed_or_stopped():
    for name, expected in ("KILL", -9), ("STOP", 14):
        holder = lock(f"trap '' TERM; kill -{name} $PPID; {LOOP}", "--ttl=3s")
        pid = job_pid()
        assert code(lock(f"! grep -qs . /proc/{pid}/cmdline", "--wait")) == 0, name
        holder.send_signal(signal.SIGCONT)
        assert code(holder) == expected
        os.remove("pid")


@check
def closed_output_does_not_affect_the_exit_code():
    holder = lock(LOOP, "--ttl=3s", stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    holder.stdout.close()
    holder.stderr.close()
    job_pid()
    atoll("lock", "break", key, "--bucket=locks")
    assert code(holder) == 14


@check
def waiters_are_served_in_order_despite_dead_and_cancelled_ones():
    holder = lock(LOOP)
    job_pid()
    waiters = []
    for number in range(8):
        waiters.append(lock(f"echo {number} >> order", "--wait"))
        until_waiters(number + 1)
    waiters[3].send_signal(signal.SIGTERM)
    assert code(waiters[3]) == 143
    assert len(api("GET")[1]["waiters"]) == 7
    waiters[0].kill()
    Path("stop").touch()
    assert code(holder) == 0
    assert code(lock("echo last >> order", "--wait")) == 0
    assert Path("order").read_text().split() == ["1", "2", "4", "5", "6", "7", "last"]


@check
def holder_keeps_its_lock_while_many_clients_queue():
    holder = lock(LOOP, "--ttl=5s")
    job_pid()
    waiters = [send("POST", f"wait=5m&holder={number}") for number in range(110)]
    until_waiters(100)
    Path("stop").touch()
    assert code(holder) == 0
    tokens = []
    while waiters:
        [ready] = select.select([waiter.sock for waiter in waiters], [], [], TIMEOUT)[0]
        [waiter] = [waiter for waiter in waiters if waiter.sock is ready]
        waiters.remove(waiter)
        tokens.append(int(receive(waiter)[1]["token"]))
        assert api("DELETE", f"token={tokens[-1]}")[0] == 204
    assert tokens == sorted(set(tokens))


@check
def job_reads_the_terminal_and_returns_it():
    terminal = Terminal()
    job = "$L -- sh -c 'read a; echo got-$a'"
    for line in job, f"{job} | cat", f'sh -c "{job.replace("$a", "X")}; read b; echo then-\\$b"':
        terminal.type(f"{line}; echo code-$?\none\n" + "two\n" * ("read b" in line))
        terminal.expect("then-two" if "read b" in line else "got-one")
        terminal.expect("code-0")


@check
def pager_reads_the_terminal_after_the_job_has():
    terminal = Terminal()
    pager = "{ read a; read b </dev/tty; touch stop; echo $a-$b; }"
    terminal.type(f"$L -- sh -c 'read a; echo $a; {LOOP}' | sh -c '{pager}'\none\ntwo\n")
    until(Path("stop").exists)
    until(lambda: try_lock() == 0)


@check
def background_job_stops_for_input_until_fg():
    terminal = Terminal()
    terminal.type("set -b; $L -- sh -c 'read a; echo got-$a' &\n")
    terminal.expect("Stopped")
    terminal.type("fg; echo code-$?\none\n")
    terminal.expect("got-one")
    terminal.expect("code-0")


@check
def ctrl_c_ends_the_job_and_the_calling_script():
    terminal = Terminal()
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
        until(lambda: state(pid) == "Z")
        terminal.type("echo code-$?\n")
        terminal.expect(f"code-{expected}")
        assert api("GET")[1]["holder"] is None and not Path("continued").exists(), line
        os.remove("pid")


@check
def suspended_job_continues_only_if_the_lock_is_still_its_own():
    terminal = Terminal()
    for suffix, is_taken, expected in ("", False, 0), ("</dev/null", False, 0), ("", True, 14):
        # Not dash, which cannot stop while it waits for a stopped child in vfork.
        terminal.type(f"$L --ttl 3s -- bash -c '{LOOP}; touch done' {suffix}\n")
        pid = job_pid()
        terminal.type("\x1a")
        terminal.expect("Stopped")
        until(lambda: api("GET")[1]["holder"] is None)
        assert state(pid) == "T"
        assert not is_taken or try_lock() == 0
        Path("stop").touch()
        terminal.type("fg; echo code-$?\n")
        terminal.expect(f"code-{expected}")
        assert Path("done").exists() != is_taken
        for file in "pid", "stop", "done":
            Path(file).unlink(missing_ok=True)


@check
def hangup_reaches_the_group_and_the_lock_outlasts_it():
    Path("worker").write_text(f"trap 'touch got' HUP; {LOOP}")
    command = ["atoll", "lock", key, "--bucket=locks", "--", "sh", "-c", "sh worker; true"]
    for is_session_leader in True, False:
        terminal = Terminal(*command) if is_session_leader else Terminal()
        terminal.type("$L -- sh -c 'sh worker; true'\n")
        job_pid()
        terminal.close()
        until(Path("got").exists)
        assert try_lock() == 8
        Path("stop").touch()
        until(lambda: try_lock() == 0)
        for file in "pid", "got", "stop":
            os.remove(file)


@check
def watch_supervises_its_command():
    atoll("put", key, "value", "--bucket=locks")
    Path("worker").write_text(f"trap 'touch got' TERM; {LOOP}")
    command = ["atoll", "watch", key, "--bucket=locks", "--exec", "sh worker 2>/dev/null &"]
    watch = start(*command, stdout=subprocess.DEVNULL)
    pid = job_pid()
    watch.terminate()
    until(Path("got").exists)
    assert watch.poll() is None
    Path("stop").touch()
    assert code(watch) == 143 and state(pid) == "Z"
    os.remove("pid")
    os.remove("stop")
    watch = start(*command, stdout=subprocess.DEVNULL)
    pid = job_pid()
    watch.kill()
    until(lambda: state(pid) == "Z")
    watch = start(*command[:-1], "touch ran", stdout=subprocess.DEVNULL)
    until(Path("ran").exists)
    watch.terminate()
    assert code(watch) == 143


@check
def http_acquisition_is_idempotent_and_excludes_the_command_line():
    id = str(uuid.uuid4())
    status, held = api("POST", "holder=ann", id)
    assert status == 200 and api("POST", "holder=ann", id)[1]["token"] == held["token"]
    assert api("POST")[1]["title"] == "lock held" and try_lock() == 8
    own, other = f"token={held['token']}", f"token={int(held['token']) + 1000}"
    assert [api(method, other)[1]["title"] for method in ("PUT", "DELETE")] == ["lock lost"] * 2
    assert [api(method, own)[0] for method in ("PUT", "DELETE", "PUT")] == [200, 204, 409]
    for query in "ttl=1ms", "ttl=forever", "wait=2h", "keep-place", "holder=a%0Ab":
        assert api("POST", query)[0] == 400, query
    assert api("PUT")[0] == 400 and api("GET")[1]["holder"] is None
    atoll("put", key, "text", "--bucket=locks")
    assert api("POST")[1]["title"] == "not a lock"


@check
def http_waiter_keeps_its_place_between_requests_but_not_after_a_disconnect():
    held, id = api("POST", "ttl=5m")[1], str(uuid.uuid4())
    gone = send("POST", "wait=5m&holder=gone")
    until_waiters(1)
    gone.close()
    until_waiters(0)
    assert api("POST", "wait=100ms&keep-place&holder=ben", id)[0] == 409
    later = send("POST", "wait=1m&holder=cat")
    until_waiters(2)
    assert api("DELETE", f"token={held['token']}")[0] == 204
    assert "reserved for ben" in api("POST")[1]["detail"]
    status, held = api("POST", "wait=30s&keep-place&holder=ben", id)
    assert status == 200 and api("GET")[1]["waiters"] == ["cat"]
    assert api("DELETE", f"token={held['token']}")[0] == 204
    assert receive(later)[1]["holder"] == "cat"


@check
def first_caller_after_the_ttl_gets_the_lock_without_any_one_node():
    for node in "n1", "n2", "n3":
        until(lambda: api("POST", "ttl=2s")[0] == 200)
        atoll("testnet", "kill", node)
        time.sleep(2)  # the TTL; nothing may look at the lock meanwhile
        assert try_lock() == 0, node
        atoll("testnet", "start", node)


@check
def wait_ends_during_an_outage():
    assert api("POST", "ttl=5m")[0] == 200
    waiter = lock("true", "--wait=5s")
    until_waiters(1)
    atoll("testnet", "pause", "n1", "n2", "n3")
    cleanup.callback(atoll, "testnet", "resume", "n1", "n2", "n3")
    assert code(lock("true", "--wait=1s", stderr=subprocess.DEVNULL)) in (4, 7)
    # The code is 4 if the connections reach their idle timeout of 5 s before the wait ends.
    assert code(waiter) in (4, 6, 7, 8), waiter.returncode


def main():
    global address, key, token
    failures = 0
    with tempfile.TemporaryDirectory() as work:
        os.environ["PATH"] = f"{Path(sys.argv[1]).resolve().parent}:{os.environ['PATH']}"
        os.environ["ATOLL_HOME"] = f"{work}/home"
        os.environ.pop("ATOLL_CLUSTER", None)
        try:
            port = os.environ.get("BASE_PORT", "18300")
            atoll("testnet", "up", "-n", "3", "--partitions", "16", "--base-port", port)
            atoll("bucket", "create", "locks", "--kind", "strong", "--timeout", "10s")
            environment = json.loads(atoll("testnet", "env", "-o", "json"))
            address = environment["http"].removeprefix("http://")
            token = re.search(r'Bearer ([^"]+)', Path(environment["curl"]).read_text())[1]
            for function in CHECKS:
                key, started = function.__name__, time.monotonic()
                if sys.argv[2:] and not any(fragment in key for fragment in sys.argv[2:]):
                    continue
                os.chdir(tempfile.mkdtemp(dir=work))
                try:
                    with cleanup:
                        cleanup.callback(Path("stop").touch)
                        function()
                    print(f"ok      {key} ({time.monotonic() - started:.1f} s)", flush=True)
                except Exception:
                    failures += 1
                    print(f"FAILED  {key}\n{traceback.format_exc()}", flush=True)
        finally:
            subprocess.run(["atoll", "testnet", "down", "--all"], capture_output=True)
    sys.exit(failures > 0)


main()
