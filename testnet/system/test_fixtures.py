"""Checks that this build reads the fixtures of every release. See release_fixtures.py."""

import json
import re
import shutil
import time
from pathlib import Path

import httpx
import pytest

from commands import atoll, cluster_directory, run
from release_fixtures import (
    BUCKETS,
    EXPORTED,
    FIXTURES,
    INDEXED,
    INDEXED_READ,
    NODES,
    OPERATION,
    READS,
    SIBLINGS,
    incarnations,
    lock_token,
)

pytestmark = pytest.mark.quick

RELEASES = sorted(path.name for path in FIXTURES.iterdir() if path.is_dir())
assert RELEASES, f"there are no fixtures in {FIXTURES}"

# The data directories and the backups of all releases name the same ports.
uses_saved_ports = pytest.mark.xdist_group("fixture-ports")


@pytest.fixture(autouse=True, params=RELEASES)
def release(request, cleanup, monkeypatch):
    """Copies the files of a release to the working directory."""
    shutil.copytree(FIXTURES / request.param, ".", dirs_exist_ok=True)
    monkeypatch.setenv("ATOLL_RECOVERY_DELAY", "1s")  # A restored node otherwise waits a minute.


def expect(bucket, command, pattern):
    output = " ".join(atoll(f"{command} --bucket {bucket} -o plain").split())
    assert re.fullmatch(pattern, output), f"{command} in {bucket}: {output!r}, not {pattern!r}"


def has_index():
    return Path("exports/indexed.jsonl").exists()


@uses_saved_ports
def test_data_directories_and_positions_of_a_release_stay_valid():
    positions = json.loads(Path("positions.json").read_text())
    run("tar", "-xzf", "testnet.tar.gz")
    # Cursors and operation IDs expire, so the nodes continue at the time at which they stopped.
    offset = positions["written_at_ms"] - int(time.time() * 1000)
    for node in NODES:
        (cluster_directory() / node / "data/faults.toml").write_text(
            f"[clock]\nahead_ms = {offset}\n"
        )
    atoll("testnet up")
    atoll.eventually("status")
    assert incarnations() == positions["incarnations"], "a node has reported data loss"

    atoll(f"counter incr key 40 --operation {OPERATION} --bucket counter")  # must not count again
    for read in READS:
        expect(*read)
    expect("default", "get missed -r all --timeout 20s --raw", "by-n3")
    assert "dropped" not in atoll("bucket list -o plain")
    check_positions(positions)


def check_positions(positions):
    expect("register", "get siblings --session ./session", SIBLINGS)
    atoll(f"put siblings merged --bucket register --context={positions['context']}")
    expect("register", "get siblings --raw", "merged")
    for exit_code in [0, 8]:
        atoll(
            f"put ann 1 --bucket strong --if-revision {positions['revision']}", exit_code=exit_code
        )
    expect("rows", f"range key --page={positions['range_page']}", "b 2 c 1")
    if has_index():
        expect("indexed", f"find size --keys-only --page={positions['find_page']}", "20 100")
    page = positions["keys_page"]
    rest = atoll.json(f"keys --bucket strong --page={page['next']}")["keys"]
    assert page["keys"] + rest == atoll.json("keys --bucket strong")["keys"], rest
    expect("logs", f"log read key --after {positions['log_offset']}", r"\d+ two")
    expect("rows", "changes --cursor feed.cursor", "del key d")
    assert lock_token() > positions["fencing_token"]

    url = (cluster_directory() / "http/url").read_text().strip() + "/v1/buckets/lww/keys/key"
    headers = {"Authorization": f"Bearer {positions['api_token']}"}
    assert httpx.get(url, headers=headers, timeout=None, trust_env=False).content == b"second"


@uses_saved_ports
def test_backups_of_a_release_are_verified_and_restored():
    run("tar", "-xzf", "backups.tar.gz")
    for name in ["full", "incremental"]:
        atoll(f"cluster backup backups/{name} --verify")
    atoll("cluster restore backups/incremental")
    atoll("testnet up --allow-faults")
    atoll("repair run --accept-loss")
    for read in READS + [INDEXED_READ] * has_index():
        expect(*read)
    atoll("cluster restore backups/full --bucket lww --as earlier")
    expect("earlier", "get key --raw", "first")


def test_exports_of_a_release_are_imported(start_cluster):
    start_cluster("--allow-faults")
    for name in EXPORTED:
        atoll(f"bucket create {name} {BUCKETS[name]} --timeout 20s")
    export = Path("exports/lww.jsonl").read_text()
    Path("later.jsonl").write_text(export.replace("atoll.export/v1", "atoll.export/v99"))
    atoll.fails("import later.jsonl", "atoll.export/v", exit_code=2)
    expect("lww", "keys", "")
    for name in EXPORTED:
        atoll(f"import exports/{name}.jsonl")
    for read in READS:
        if read[0] in EXPORTED:
            expect(*read)
    if has_index():
        atoll.fails("import exports/indexed.jsonl", "size=/color,/size:number", exit_code=2)
        atoll(INDEXED)
        atoll("import exports/indexed.jsonl")
        expect(*INDEXED_READ)
