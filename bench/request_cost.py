#!/usr/bin/env python3
"""Counts the instructions and allocations of a request, and fails if one exceeds its ceiling.

Usage: [PROFILES=DIR] bench/request_cost.py PATH-TO-ATOLL [WORKLOAD...]

Three nodes of one thread run under Callgrind, and the counts are their sums in user space. The
ceilings are for `cargo build --release` on x86-64. PROFILES names a directory in which the profiles
are kept for `callgrind_annotate`.
"""

import contextlib
import ctypes
import json
import os
import pathlib
import re
import struct
import subprocess
import sys
import tempfile
import time

ATOLL = pathlib.Path(sys.argv[1]).resolve()
BASE_PORT = int(os.environ.get("BASE_PORT", "7850"))
REDIS_PORT = BASE_PORT + 5
KEYS = 256
PAGES = "--bucket rows --workload e --value-bytes 100"

# Callgrind slows the nodes so much that they would shed load and clients would give up their
# connections, to a degree that depends on the machine. All clocks run slower by this factor.
CLOCK_SLOWDOWN = 16

# These functions run on timers, so their share of a request would depend on the machine's speed.
PERIODIC_WORK = [
    "atoll_engine::collection::expose_garbage",
    "atoll_node::node::heartbeat::heartbeat_loop::{{closure}}",
    "atoll_node::repair::exchange::compare_with::{{closure}}",
    "atoll_transport::renewal::Renewal::reload",
]
ALLOCATION = re.compile(r"mi_w?(malloc|zalloc|realloc)(_aligned|_small)?")


def run(*command) -> str:
    done = subprocess.run([*map(str, command)], capture_output=True, text=True)
    assert done.returncode == 0, f"{command}: {done.stderr[-2000:]}"
    return done.stdout


def atoll(line: str) -> str:
    return run(ATOLL, *line.split())


def bench(options: str):
    def send(count: int) -> int:
        load = f"--keys {KEYS} --ops {count} --warmup 0s --timeout 30s --no-probes --no-preload"
        report = json.loads(atoll(f"bench run {load} {options} -o json"))
        return report["reads"]["count"] + report["writes"]["count"]  # Slow nodes reject a few.

    return send


def redis(command: str):
    def send(count: int) -> int:
        login = ["-p", REDIS_PORT, "-a", os.environ["REDISCLI_AUTH"]]
        run("redis-benchmark", *login, "-c", 64, "-r", KEYS, "-n", count, *command.split())
        return count

    return send


# The load, its number of requests, and the ceilings of instructions and allocations per request.
WORKLOADS = {
    "put": (bench("--bucket default --read-ratio 0"), 5000, 260_000, 68),
    "get-r1": (bench("--bucket default --read-ratio 1 -r 1"), 20_000, 33_000, 9),
    "get-r2": (bench("--bucket default --read-ratio 1 -r 2"), 6000, 62_000, 18),
    "page": (bench(PAGES), 500, 720_000, 270),
    "SET": (redis("SET string:__rand_int__ value"), 1500, 400_000, 220),
    "GET": (redis("GET string:__rand_int__"), 4000, 103_000, 47),
    "SADD": (redis("SADD set:__rand_int__ __rand_int__"), 1500, 485_000, 420),
    "SISMEMBER": (redis("SISMEMBER set:__rand_int__ __rand_int__"), 2000, 228_000, 225),
}


def hide_auxiliary_vector() -> None:
    """Makes prctl(PR_GET_AUXV) fail. It would return the address of a vDSO that Valgrind unmaps."""
    load, jump_if_equal, result = 0x20, 0x15, 0x06
    prctl, get_auxv, invalid_argument, allow = 157, 0x41555856, 0x50016, 0x7FFF0000
    program = [
        (load, 0, 0, 0),
        (jump_if_equal, 0, 3, prctl),
        (load, 0, 0, 16),
        (jump_if_equal, 0, 1, get_auxv),
        (result, 0, 0, invalid_argument),
        (result, 0, 0, allow),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    libc, no_new_privileges, set_seccomp, filter_mode = ctypes.CDLL(None), 38, 22, 2
    assert libc.prctl(no_new_privileges, *map(ctypes.c_ulong, [1, 0, 0, 0])) == 0
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    assert libc.prctl(set_seccomp, ctypes.c_ulong(filter_mode), header) == 0


def build_slow_clock(directory: pathlib.Path) -> str:
    source, library = pathlib.Path(__file__).with_name("slow-clock.c"), directory / "slow-clock.so"
    constants = [f"-DSLOWDOWN={CLOCK_SLOWDOWN}", f"-DORIGIN={int(time.time())}"]
    run("cc", "-std=c23", "-O2", "-shared", "-fPIC", *constants, source, "-o", library, "-ldl")
    return str(library)


def start_node(cleanup: contextlib.ExitStack, node: pathlib.Path) -> subprocess.Popen:
    command = ["valgrind", "--tool=callgrind", "--compress-strings=no", "--fair-sched=yes"]
    command += [*(f"--toggle-collect={name}" for name in PERIODIC_WORK), "--collect-atstart=yes"]
    command += [f"--callgrind-out-file={node}/profile", ATOLL.with_name("atolld"), "run"]
    gateway = {"ATOLL_REDIS": f"127.0.0.1:{REDIS_PORT}", "ATOLL_REDIS_DATABASES": "redis-large"}
    process = subprocess.Popen(
        [*command, "--config", node / "node.toml"],
        env=os.environ | (gateway if node.name == "n1" else {}),
        stderr=cleanup.enter_context(open(node / "log", "a")),
        preexec_fn=hide_auxiliary_vector,
    )
    cleanup.callback(cleanup.enter_context(process).kill)
    return process


def wait_until(*command) -> None:
    deadline = time.monotonic() + 300
    while subprocess.run([*map(str, command)], capture_output=True).returncode != 0:
        assert time.monotonic() < deadline, f"{command} still fails"
        time.sleep(0.5)


def control(processes: list[subprocess.Popen], command: str) -> None:
    start = lambda it: subprocess.Popen(["vgdb", f"--pid={it.pid}", command], stderr=subprocess.DEVNULL)
    assert not any([each.wait() for each in [*map(start, processes)]])


def count(profile: str) -> tuple[int, int]:
    """Returns the instructions in a profile, and the calls of the allocator from outside itself."""
    allocations, caller, callee = 0, "", ""
    for field, value in re.findall(r"^(fn|cfn|calls)=(\S+)", profile, re.MULTILINE):
        if field == "fn":
            caller = value
        elif field == "cfn":
            callee = value
        elif ALLOCATION.fullmatch(callee) and not caller.startswith(("mi_", "_mi_")):
            allocations += int(value)
    return int(re.search(r"^totals: (\d+)", profile, re.MULTILINE)[1]), allocations


def main(cleanup: contextlib.ExitStack) -> bool:
    home = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    directory = home / "testnets/cost"
    os.environ.update(ATOLL_HOME=str(home), ATOLL_TESTNET="cost", ATOLL_THREADS="1")
    os.environ.update(ATOLL_CLUSTER=str(directory / "profile.toml"), ATOLL_STALENESS_SAMPLES="0")
    try:
        atoll(f"testnet up --name cost --nodes 3 --partitions 16 --base-port {BASE_PORT}")
        atoll("bucket create rows --kind lww --sorted")
        token = run(ATOLL, "serve", "token", "create", "cost", "--use", "timeout 30s")
        os.environ["REDISCLI_AUTH"] = token.strip()
    finally:
        atoll("testnet down cost")
    nodes = [directory / name for name in ["n1", "n2", "n3"]]
    os.environ["LD_PRELOAD"] = build_slow_clock(home)
    processes = [start_node(cleanup, node) for node in nodes]
    wait_until(ATOLL, "put", "ready", "yes", "-w", "all", "--strict")
    wait_until("redis-cli", "-e", "-p", REDIS_PORT, "set", "ready", "yes")
    for load in ["--bucket default", PAGES]:
        atoll(f"bench run {load} --keys {KEYS} --ops 1 --warmup 0s --timeout 30s --no-probes")

    print("| Request | Instructions | Ceiling | Allocations | Ceiling |\n|---|---|---|---|---|")
    is_within = True
    for name in sys.argv[2:] or WORKLOADS:
        send, requests, *ceilings = WORKLOADS[name]
        send(requests // 3)  # fills the caches
        control(processes, "zero")
        requests = send(requests)
        control(processes, "dump")
        counts = []
        for node in nodes:
            [file] = node.glob("profile.*")
            counts.append(count(file.read_text()))
            if kept := os.environ.get("PROFILES"):
                pathlib.Path(kept, f"{name}.{node.name}").write_text(file.read_text())
            file.unlink()
        results = [(sum(each) / requests, ceiling) for each, ceiling in zip(zip(*counts), ceilings)]
        cells = " | ".join(f"{value:,.0f} | {ceiling:,}" for value, ceiling in results)
        print(f"| {name} | {cells} |", flush=True)
        is_within &= all(0 < value <= ceiling for value, ceiling in results)
    return is_within


with contextlib.ExitStack() as stack:
    if not main(stack):
        sys.exit("error: a count is above its ceiling, or is 0 because the symbols are missing")
