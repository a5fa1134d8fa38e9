#!/usr/bin/env python3
"""Fuzzes the HTTP and Redis gateways concurrently with libFuzzer, against a one-node testnet.

The corpus, the logs and any failing input are kept in target/fuzz. A panic, an input that runs for
a minute, more than 2 GiB of memory or the exit of the node is a failure. To reproduce one, copy its
input into the corpus and run this script again. Requires a C++ compiler.

Usage: .ci/fuzz PATH-TO-ATOLL [SECONDS]     (default: 3600; 0 only builds the fuzzer)
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
SOURCE = ROOT / "clients/gateway/fuzz"
OUTPUT = ROOT / "target/fuzz"
ATOLL = os.path.realpath(sys.argv[1])
SECONDS = int(sys.argv[2]) if len(sys.argv) > 2 else 3600
KINDS = ["strong", "map", "counter", "set", "lww", "flag", "max"]

sys.path.insert(0, str(SOURCE))
import seeds


def atoll(*arguments):
    result = subprocess.run([ATOLL, *arguments], capture_output=True, text=True)
    if result.returncode != 0:
        sys.exit(f"atoll {' '.join(arguments)} failed:\n{result.stdout}{result.stderr}")
    return result.stdout.strip()


def start_fuzzer(protocol, inputs):
    corpus = OUTPUT / protocol
    corpus.mkdir(exist_ok=True)
    for number, text in enumerate(inputs):
        (corpus / f"seed-{number}").write_bytes(text.encode())
    dictionary = OUTPUT / f"{protocol}.dict"
    dictionary.write_text(seeds.dictionary((ROOT / f"docs/develop/{protocol}.md").read_text()))
    command = [
        OUTPUT / "debug/atoll-gateway-fuzz", corpus, f"-dict={dictionary}", "-max_len=8192",
        "-len_control=10",
        f"-max_total_time={SECONDS}", "-timeout=60", f"-artifact_prefix={OUTPUT}/{protocol}-",
    ]
    with open(OUTPUT / f"{protocol}.log", "wb") as log:
        # SIGPIPE must stay ignored, as it is in every Rust program with a main function.
        environment = {**os.environ, "FUZZ_PROTOCOL": protocol}
        return subprocess.Popen(command, stderr=log, env=environment, restore_signals=False)


def report(protocol, fuzzer):
    """Waits for a fuzzer, prints its result and returns true if it found nothing."""
    _, status, usage = os.wait4(fuzzer.pid, 0)
    log = (OUTPUT / f"{protocol}.log").read_text(errors="replace")
    totals = re.search(r"#(\d+)\s+DONE\s+cov: (\d+)", log)
    if status != 0 or not totals:
        code = os.waitstatus_to_exitcode(status)
        print(f"{protocol}: FAILED with exit code {code}", *log.splitlines()[-20:], sep="\n", flush=True)
        return False
    cpu = usage.ru_utime + usage.ru_stime
    print(f"{protocol}: {totals[1]} inputs, {totals[2]} edges, {cpu:.0f} s of CPU time, no failure")
    return True


def main():
    subprocess.run(
        ["cargo", "build", "--quiet", "--locked", "--target-dir", OUTPUT],
        cwd=SOURCE, env={**os.environ, "RUSTC_WRAPPER": str(SOURCE / "instrument")}, check=True,
    )
    if SECONDS == 0:
        return
    with tempfile.TemporaryDirectory() as home:
        os.environ.update(ATOLL_HOME=home, ATOLL_TESTNET="fuzz", ATOLL_CLUSTER="fuzz")
        atoll(*"testnet up --nodes 1 --replicas 1 --partitions 8 --base-port 23901".split())
        try:
            for kind in KINDS:
                atoll("bucket", "create", kind, "--kind", kind)
            atoll("bucket", "create", "rows", "--kind", "register", "--sorted", "--index", "value")
            atoll("bucket", "create", "logs", "--kind", "strong", "--sorted", "--feed")
            os.environ.update(
                FUZZ_PROFILE=f"{home}/testnets/fuzz/profile.toml",
                FUZZ_TOKEN=atoll("serve", "token", "create", "fuzz"),
                FUZZ_DATABASES="strong,redis-large,counter,default,lww",
            )
            inputs = {"http": seeds.http_inputs(), "redis": seeds.redis_inputs()}
            fuzzers = {protocol: start_fuzzer(protocol, inputs[protocol]) for protocol in inputs}
            results = [report(*entry) for entry in fuzzers.items()]
            atoll("testnet", "status")
        finally:
            atoll("testnet", "down", "fuzz")
    sys.exit(0 if all(results) else 1)


main()
