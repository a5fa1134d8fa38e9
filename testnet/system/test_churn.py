"""Runs the queue and cache workload of bench/examples/churn.rs on three nodes.

One node is killed every five minutes. The workload reports the size of the largest node until all
rows have been garbage collected. Then n3 is restored to its disk state of the first minute.
"""

import json
import shutil
import time

import pytest

from commands import ROOT, TARGET, atoll, cluster_directory, describe, run, until

# --churn-seconds may exceed any fixed timeout.
pytestmark = [pytest.mark.soak, pytest.mark.compiles, pytest.mark.timeout(0)]

KEYS_PER_SECOND = 2000
KILL_INTERVAL_S = 300
COLLECTION_TIMEOUT_S = 1800
USAGE_ERROR = 2


@pytest.fixture(scope="module")
def workload():
    package = ["-p", "atoll-bench", "--example", "churn"]
    run("cargo", "build", "--release", "--locked", *package, cwd=ROOT)
    return TARGET / "release/examples/churn"


def count_rows():
    """Returns the number of rows, including tombstones, or None unless all nodes respond."""
    output = atoll.attempt("status -o json").stdout
    nodes = json.loads(output)["nodes"] if output else []
    counts = [node["status"]["keys"] for node in nodes if node.get("status")]
    return sum(counts) if len(counts) == 3 else None


def is_collected():
    if count_rows() == 0:
        return True
    listing = atoll.attempt("keys --via n3 -o plain")
    # A recovering node may reject the request, but a usage error would disable this check.
    assert listing.returncode != USAGE_ERROR, describe(listing)
    assert listing.stdout.splitlines()[:3] == [], "deleted keys reappeared"
    return False


def test_stale_disk_revives_no_key_after_churn_with_kills(
    workload, start_cluster, spawn, pytestconfig, monkeypatch
):
    seconds = pytestconfig.getoption("churn_seconds")
    start_cluster("--nodes 3 --partitions 1024")
    monkeypatch.setenv("ATOLL_CLUSTER", str(cluster_directory() / "profile.toml"))
    data = cluster_directory() / "n3/data"
    atoll("del testnet/hello")
    started = time.monotonic()
    load = spawn(workload, KEYS_PER_SECOND, seconds)

    time.sleep(60)
    atoll("testnet stop n3")
    run("cp", "-a", data, "stale")
    atoll("testnet start n3")

    for number, offset in enumerate(range(KILL_INTERVAL_S, seconds, KILL_INTERVAL_S), 1):
        time.sleep(max(0, started + offset - time.monotonic()))
        node = f"n{number % 3 + 1}"
        print(f"killing {node} after {offset} s")
        atoll("testnet kill", node)
        time.sleep(10)
        atoll("testnet start", node)
    assert load.wait() == 0

    atoll("testnet stop n3")
    shutil.rmtree(data)
    shutil.move("stale", data)
    atoll("testnet start n3")
    print(f"restored the old disk of n3: {count_rows()} rows")
    remaining_s = started + seconds + COLLECTION_TIMEOUT_S - time.monotonic()
    until("the garbage collection of all rows", is_collected, remaining_s, interval_s=2)
