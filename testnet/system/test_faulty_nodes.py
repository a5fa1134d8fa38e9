"""Runs YCSB workload A at full speed while each of five nodes in turn has a fault."""

import pytest

from commands import atoll


def fault_options():
    """Isolates each node in turn, and then gives each a wrong clock."""
    options = []
    for node in range(1, 6):
        direction = "ahead" if node % 2 == 0 else "behind"
        options += ["--fault", f"at {5 * node - 4}s isolate n{node} for 3s"]
        options += ["--fault", f"at {23 + 3 * node}s clock-{direction} n{node} 1h for 2s"]
    return options


@pytest.mark.parametrize("bucket", ["default", "strong"])
def test_isolated_node_or_wrong_clock_fails_no_request_and_loses_no_write(start_cluster, bucket):
    start_cluster("--nodes 5 --partitions 1024 --allow-faults")
    atoll("bucket create strong --kind strong")
    load = f"bench run --workload a --bucket {bucket} --history history.jsonl --for 41s"
    report = atoll.json(load, *fault_options())
    assert report["reads"]["count"] > 0
    for kind in ["reads", "writes"]:
        assert report[kind]["failed"] == 0, report[kind]["errors"]
    atoll("testnet check history.jsonl")
