"""Fuzzes the HTTP and Redis gateways concurrently with libFuzzer, against a one-node cluster.

The corpus, the logs and any failing input are kept in target/fuzz. A panic, an input that runs for
a minute, more than 2 GiB of memory or the exit of the node is a failure. To reproduce one, copy its
input into the corpus and run the test again. --fuzz-seconds sets the duration.
"""

import os
import re

import pytest
import seeds

import tools
from commands import ROOT, TARGET, atoll, cluster_directory, run

# --fuzz-seconds may exceed any fixed timeout, and libFuzzer has its own.
pytestmark = [pytest.mark.compiles, pytest.mark.timeout(0)]

SOURCE = ROOT / "clients/gateway/fuzz"
OUTPUT = TARGET / "fuzz"
KINDS = ["strong", "map", "counter", "set", "lww", "flag", "max"]


@pytest.fixture(scope="module")
def fuzzer():
    tools.provide("c++")
    build = ["cargo", "build", "--quiet", "--locked", "--target-dir", OUTPUT]
    run(*build, cwd=SOURCE, env={"RUSTC_WRAPPER": SOURCE / "instrument"})
    return OUTPUT / "debug/atoll-gateway-fuzz"


def start_fuzzer(spawn, fuzzer, protocol, inputs, seconds):
    corpus = OUTPUT / protocol
    corpus.mkdir(exist_ok=True)
    for number, text in enumerate(inputs):
        (corpus / f"seed-{number}").write_bytes(text.encode())
    dictionary = OUTPUT / f"{protocol}.dict"
    dictionary.write_text(seeds.dictionary((ROOT / f"docs/develop/{protocol}.md").read_text()))
    options = [
        f"-dict={dictionary}",
        "-max_len=8192",
        "-len_control=10",
        f"-max_total_time={seconds}",
        "-timeout=60",
        f"-artifact_prefix={OUTPUT}/{protocol}-",
    ]
    environment = os.environ | {"FUZZ_PROTOCOL": protocol}
    with (OUTPUT / f"{protocol}.log").open("wb") as log:
        # SIGPIPE must stay ignored, as it is in every Rust program with a main function.
        return spawn(fuzzer, corpus, *options, stderr=log, env=environment, restore_signals=False)


def check_result(protocol, process):
    _, status, usage = os.wait4(process.pid, 0)
    log = (OUTPUT / f"{protocol}.log").read_text(errors="replace")
    last_lines = "\n".join(log.splitlines()[-20:])
    assert os.waitstatus_to_exitcode(status) == 0, last_lines
    totals = re.search(r"#(\d+)\s+DONE\s+cov: (\d+)", log)
    assert totals, last_lines
    cpu_s = usage.ru_utime + usage.ru_stime
    print(f"{protocol}: {totals[1]} inputs, {totals[2]} edges, {cpu_s:.0f} s of CPU time")


def test_random_input_causes_no_panic_or_hang(
    fuzzer, start_cluster, spawn, monkeypatch, pytestconfig, subtests
):
    seconds = pytestconfig.getoption("fuzz_seconds")
    assert seconds > 0, "libFuzzer would never stop"
    start_cluster("--partitions 8")
    for kind in KINDS:
        atoll(f"bucket create {kind} --kind {kind}")
    atoll("bucket create rows --kind register --sorted --index value")
    atoll("bucket create logs --kind strong --sorted --feed")
    monkeypatch.setenv("FUZZ_PROFILE", str(cluster_directory() / "profile.toml"))
    monkeypatch.setenv("FUZZ_TOKEN", atoll("serve token create fuzz"))
    monkeypatch.setenv("FUZZ_DATABASES", "strong,redis-large,counter,default,lww")
    processes = {
        protocol: start_fuzzer(spawn, fuzzer, protocol, inputs, seconds)
        for protocol, inputs in [("http", seeds.http_inputs()), ("redis", seeds.redis_inputs())]
    }
    for protocol, process in processes.items():
        with subtests.test(protocol):
            check_result(protocol, process)
    atoll("testnet status")
