"""Grows a cluster from three nodes to six and shrinks it back, under a load of 64 clients.

Each membership change is paused at every step while first a source and then a target node is
killed with SIGKILL. At the end, the history is checked against the contents of all replicas.
"""

import random
import re
import time

import pytest

from commands import atoll, cluster_directory, until
from load import Load

pytestmark = [pytest.mark.soak, pytest.mark.timeout(7200)]

STEPS = ["copy", "page", "done", "clean"]


def pause_at(step, nodes):
    """Makes these nodes pause at the step, and resumes all other pauses."""
    for node in nodes:
        data = cluster_directory() / node / "data"
        until(f"{node} to create its data directory", data.exists)
    for directory in cluster_directory().glob("n*"):
        faults = directory / "data/faults.toml"
        if directory.name in nodes:
            # A partition would pass the step if the file were missing or empty for a moment.
            incomplete = cluster_directory() / "faults.new"
            incomplete.write_text(f'hold = ["{step}"]\n')
            incomplete.replace(faults)
        else:
            faults.unlink(missing_ok=True)


def count_pauses(step):
    """Returns how many times any node has paused at the step."""
    pause = re.compile(f"paused by fault injection.*step={step}", re.IGNORECASE)
    logs = cluster_directory().glob("n*/log")
    return sum(len(pause.findall(log.read_text(errors="replace"))) for log in logs)


def wait_for_pause(change, step, pauses_before):
    def has_paused():
        assert change.poll() is None, f"the change finished without pausing at step {step}"
        return count_pauses(step) > pauses_before

    until(f"a node to reach step {step}", has_paused, interval_s=0.1)


def kill_and_start(node, rng):
    # A quorum of two tolerates only one unavailable owner. `atoll status` fails while any node is
    # starting or cannot reach another node.
    atoll.eventually("status")
    atoll("testnet kill", node)
    time.sleep(rng.uniform(0, 4))  # The peers detect either a failure or just a restart.
    atoll("testnet start --allow-faults", node)


def step_through(change, sources, targets, rng):
    for step in STEPS:
        pauses_before = count_pauses(step)
        pause_at(step, sources if step == "clean" else targets)
        wait_for_pause(change, step, pauses_before)
        kill_and_start(rng.choice(sources), rng)
        kill_and_start(rng.choice(targets), rng)
    pause_at(None, [])
    assert change.wait() == 0


def test_kills_at_every_step_of_a_move_lose_no_write_and_fail_few(start_cluster, spawn, seed):
    rng = random.Random(seed)
    start_cluster("--nodes 3 --partitions 128")
    atoll("testnet restart --all --allow-faults")
    load = Load(spawn, "load", atoll, "bench run -c 64 --keys 5k --pr 2 --pw 2")
    load.wait_for_events(1)

    nodes = ["n1", "n2", "n3"]
    for joining in ["n4", "n5", "n6"]:
        change = spawn(*atoll.command("testnet add --allow-faults"), log="change.log")
        step_through(change, nodes, [joining], rng)
        nodes.append(joining)
    for leaving in ["n2", "n5", "n1"]:
        nodes.remove(leaving)
        change = spawn(*atoll.command("testnet decommission", leaving), log="change.log")
        step_through(change, [leaving], nodes, rng)
    load.stop()
    atoll.eventually("status")

    report = load.report()
    reads = report["reads"]
    writes = report["writes"]
    failed = reads["failed"] + writes["failed"]
    total = reads["count"] + writes["count"] + failed
    print(f"{failed} of {total} failed; reads: {reads['errors']}; writes: {writes['errors']}")
    load.check_history()
    assert failed * 1000 < total, "at least 0.1% of the operations failed"
