"""Upgrades a cluster of the last release node by node, and rolls it back, under load.

Clients of both versions run throughout. On the way, leaders of each version change the ring and
send a snapshot to a voter of the other. The cluster is then upgraded again and gets a secondary
index, which must be refused while a member lacks that feature.

Without --previous-atoll, the commit that .ci/release-commit names is built in target/previous.
"""

import hashlib
import itertools
import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from atoll import Atoll
from commands import (
    ROOT,
    TARGET,
    Executable,
    atoll,
    attempt,
    cluster_directory,
    describe,
    run,
    until,
)
from load import Load

pytestmark = pytest.mark.compiles

DEGRADED = 5
LOAD_BUCKETS = ["old-register", "old-strong", "new-register", "new-strong"]


@pytest.fixture(scope="module")
def release_commit():
    lines = (ROOT / ".ci/release-commit").read_text().splitlines()
    [commit] = [line for line in lines if not line.startswith("#")]
    is_known = attempt("git", "cat-file", "-e", commit, cwd=ROOT).returncode == 0
    assert is_known, "this clone lacks the release commit; run git fetch --unshallow"
    return commit


@pytest.fixture(scope="module")
def old_sources(release_commit):
    sources = TARGET / "previous" / release_commit
    sources.mkdir(parents=True, exist_ok=True)
    archive = sources.with_suffix(".tar")
    run("git", "archive", "--output", archive, release_commit, cwd=ROOT)
    run("tar", "-xf", archive, "-C", sources)
    archive.unlink()
    return sources


@pytest.fixture(scope="module")
def new(executable):
    return Executable(executable)


@pytest.fixture(scope="module")
def old(pytestconfig, release_commit, old_sources, executable):
    if prebuilt := pytestconfig.getoption("previous_atoll"):
        return Executable(prebuilt)
    code = [".", ":!.ci", ":!.github", ":!testnet/system", ":!*.md"]
    if attempt("git", "diff", "--quiet", release_commit, "--", *code, cwd=ROOT).returncode == 0:
        print(f"the code has not changed since {release_commit}, so both versions are one build")
        copy = old_sources / "copy"
        copy.mkdir(exist_ok=True)
        for name in ["atoll", "atolld", "atoll-tools"]:
            shutil.copy(executable.with_name(name), copy)
        return Executable(copy / "atoll")
    run("cargo", "build", "--release", "--locked", "--target-dir", "target", cwd=old_sources)
    return Executable(old_sources / "target/release/atoll")


def version(build):
    return build("--version").removeprefix("atoll ")


def server(build):
    return Executable(build.path.with_name("atolld"))


def status(client):
    result = client.attempt("status -o json")
    assert result.returncode in (0, DEGRADED), describe(result)
    return json.loads(result.stdout)


def wait_until_healthy():
    # `cluster ok-to-stop` would never succeed, because the torture load has a bucket with N = 2.
    atoll.eventually("status")


def wait_for_leader():
    """Waits until a running node leads the Raft group, and returns its name."""

    def leader():
        report = status(atoll)
        return report.get("leader_problem") is None and report.get("leader")

    return until("a leader", leader, interval_s=0.2)


def zone_change(zone):
    """Returns a command that changes the ring and moves no data."""
    return f"cluster alter n2 --zone {zone} --yes"


def fingerprint(directory):
    """Returns the mode, the modification time and the content hash of each entry."""
    entries = {}
    for path in [directory, *directory.rglob("*")]:
        content = path.read_bytes() if path.is_file() else b""
        entries[path] = (
            path.stat().st_mode,
            path.stat().st_mtime_ns,
            hashlib.sha256(content).digest(),
        )
    return entries


class MixedCluster:
    """The nodes and the loads. A testnet command starts the server of its own build."""

    def __init__(self, old, new, spawn):
        self.old = old
        self.new = new
        self.spawn = spawn
        self.loads = {}
        self.added_nodes = (f"n{number}" for number in itertools.count(4))
        self.old_lacks_indexes = old.attempt("find --help").returncode != 0

    def start_load(self, name, build, line):
        self.loads[name] = Load(self.spawn, name, build, line)

    def wait_for_progress(self):
        goals = {load: load.count_events() + 1000 for load in self.loads.values()}
        for load, goal in goals.items():
            load.wait_for_events(goal)

    def replace(self, build, *nodes):
        for node in nodes:
            wait_until_healthy()
            build("testnet restart", node)
            self.wait_for_progress()
            pid = (cluster_directory() / node / "pid").read_text().split()[0]
            assert Path(f"/proc/{pid}/exe").samefile(server(build).path)
            index = int(node.removeprefix("n")) - 1
            for client in [self.old, self.new]:
                assert status(client)["nodes"][index]["status"]["version"] == version(build)
            print(f"{node} runs {server(build).path}")

    def add_and_remove_a_node_of_each_version(self):
        for build in [self.new, self.old]:
            build("testnet add")
        for _ in range(2):
            self.old("testnet decommission", next(self.added_nodes))

    def check_mixed_voters(self, majority, minority, label):
        """n2 and n3 run the build `majority`, and n1 runs `minority`."""
        self.send_snapshot_to_n1(majority, minority, label)
        self.elect_n1(majority, minority)
        atoll(zone_change("z1"))
        self.add_and_remove_a_node_of_each_version()
        self.wait_for_progress()

    def send_snapshot_to_n1(self, majority, minority, label):
        wait_until_healthy()
        minority("testnet stop n1")
        follower = "n3" if wait_for_leader() == "n2" else "n2"
        # Most of these changes conflict, but each adds an entry, so the leader compacts its log.
        for batch in range(5):
            lines = [zone_change(f"{label}-{batch}-{number}") for number in range(40)]
            changes = [self.spawn(*atoll.command(line), log="zones.txt") for line in lines]
            for change in changes:
                change.wait()
        log = cluster_directory() / "n1/log"
        log.write_text("")
        minority("testnet start n1", env={"ATOLL_LOG": "openraft::core::sm=info"})
        wait_until_healthy()
        majority("testnet stop", follower)
        atoll(zone_change(f"{label}-led"))
        has_snapshot = re.search("install.*snapshot", log.read_text(), re.IGNORECASE)
        assert has_snapshot, "n1 has caught up without a snapshot"
        majority("testnet start", follower)

    def elect_n1(self, majority, minority):
        for _ in range(20):
            wait_until_healthy()
            leader = wait_for_leader()
            if leader == "n1":
                return
            # A voter of 0.2.0 draws its election timeout once, and always loses with a long one.
            minority("testnet restart n1")
            wait_until_healthy()
            majority("testnet stop", leader)
            wait_for_leader()
            majority("testnet start", leader)
        pytest.fail("n1 has lost 20 elections")

    def expect_no_index(self, *old_nodes):
        """The error must name exactly the nodes that run the old version."""
        if not self.old_lacks_indexes:
            return
        names = ", ".join(f"{node} runs {version(self.old)}" for node in old_nodes)
        message = re.escape(f"but {names};")
        wait_until_healthy()
        atoll.fails("bucket alter people --add-index age=/age:number", message, exit_code=2)
        atoll.fails("bucket create indexed --kind lww --add-index value=", message, exit_code=2)


def start_benchmarks(cluster):
    for label, build in [("old", cluster.old), ("new", cluster.new)]:
        build(f"bucket create {label}-register --kind register --strict")
        build(f"bucket create {label}-strong --kind strong")
        for bucket in [f"{label}-register", f"{label}-strong"]:
            options = "--keys 200 --value-bytes 100 --concurrency 1 --timeout 10s"
            cluster.start_load(bucket, build, f"bench run --bucket {bucket} {options}")
    cluster.old("bucket create people --kind lww --strict --timeout 20s")
    people = "".join(f'p{age}\t{{"age": {age}}}\n' for age in range(1, 101))
    cluster.old("mput - --bucket people", input=people)
    cluster.wait_for_progress()


def upgrade_and_roll_back_with_mixed_voters(cluster, old, new):
    cluster.replace(new, "n1")
    cluster.check_mixed_voters(majority=old, minority=new, label="old")
    cluster.replace(new, "n2", "n3")
    cluster.replace(old, "n1")
    cluster.check_mixed_voters(majority=new, minority=old, label="new")
    cluster.replace(old, "n2", "n3")
    wait_until_healthy()


def upgrade_and_roll_back_without_indexes(cluster, old, new):
    cluster.expect_no_index("n1", "n2", "n3")
    cluster.replace(new, "n1")
    cluster.expect_no_index("n2", "n3")
    cluster.add_and_remove_a_node_of_each_version()
    cluster.replace(new, "n2", "n3")
    new("cluster backup backup")
    cluster.replace(old, "n3")
    cluster.expect_no_index("n3")
    cluster.replace(old, "n2", "n1")
    old("cluster backup backup --verify")


def add_indexes_to_old_data(old, new):
    new("bucket alter people --add-index age=/age:number")
    old("bucket list")  # The reply includes the builds that it knows.
    for bucket in LOAD_BUCKETS:
        new(f"bucket alter {bucket} --add-index value= --wait")
    old("put p1", '{"age": 99}', "--bucket=people")
    old("bucket alter people --timeout 30s")
    new("bucket alter people --wait")
    found = new("find age --bucket people --from 98 --keys-only -o plain")
    assert found.split() == ["p98", "p1", "p99", "p100"]


def check_benchmark(load):
    report = load.report()
    assert report["writes"]["count"] > 0, load.name
    for kind in ["reads", "writes"]:
        assert report[kind]["failed"] == 0, f"{load.name}: {report[kind]['errors']}"
    load.check_history()


def check_that_the_index_has_every_key(bucket):
    keys = atoll(f"keys --bucket {bucket} --all -o plain").splitlines()
    indexed = atoll(f"find value --bucket {bucket} --all --keys-only -o plain").splitlines()
    assert sorted(keys) == sorted(set(indexed)), bucket


def check_that_the_old_version_is_locked_out(old, spawn):
    atoll("cluster backup indexed")
    old.fails("cluster backup indexed --verify", "has backup format", exit_code=2)
    atoll("testnet stop n3")
    node = cluster_directory() / "n3"
    start = f"run --config {node}/node.toml"
    before = fingerprint(node / "data")
    server(old).fails(start, "has data format", exit_code=2)
    assert fingerprint(node / "data") == before, "the old version has changed the data directory"

    shutil.rmtree(node / "data")
    process = spawn(*server(old).command(start), log="old-n3.log")

    def is_refused():
        assert process.poll() is None, "the old node has ended"
        return "upgrade the node" in atoll.attempt("status -o json").stdout

    until("the cluster to refuse the old node", is_refused, interval_s=0.2)
    atoll.fails("put p1 {} --bucket people -w all --via n1", "quorum not met", exit_code=6)
    process.terminate()
    process.wait()


@pytest.mark.timeout(3600)
def test_rolling_upgrade_and_rollback_fail_no_request_and_lose_no_write(
    old, new, start_cluster, spawn, monkeypatch
):
    monkeypatch.setenv("ATOLL_BIN", str(old.path))
    start_cluster("--nodes 3 --partitions 64")
    cluster = MixedCluster(old, new, spawn)
    start_benchmarks(cluster)
    # This stage keeps nodes stopped, which the torture load would start again.
    upgrade_and_roll_back_with_mixed_voters(cluster, old, new)

    # The torture load uses every bucket kind, transactions, a lock and a log. Some of its requests
    # need all owners, so they may fail while a node restarts. All loads together have too few
    # requests in flight for a node to shed any, however slow the machine is.
    cluster.start_load("torture", old, "testnet torture --name dev --faults none --clients 12")
    cluster.wait_for_progress()
    upgrade_and_roll_back_without_indexes(cluster, old, new)
    cluster.replace(new, "n1", "n2", "n3")
    wait_until_healthy()
    torture = cluster.loads.pop("torture")
    torture.stop()  # It ends by restarting stopped nodes, for which it checks their data formats.

    add_indexes_to_old_data(old, new)
    cluster.wait_for_progress()
    for load in cluster.loads.values():
        load.stop()
    torture.check_history()
    for bucket in LOAD_BUCKETS:
        check_benchmark(cluster.loads[bucket])
        check_that_the_index_has_every_key(bucket)
    if cluster.old_lacks_indexes:
        check_that_the_old_version_is_locked_out(old, spawn)
    new("testnet down")


def test_each_process_keeps_the_executables_that_it_was_given(old, new, start_cluster):
    cluster = start_cluster(f"--nodes 3 --gateways 2 --executables {old.path.parent}")

    def builds():
        listed = atoll.json("testnet env")
        pids = [process["pid"] for process in listed["nodes"] + listed["gateways"]]
        return [Path(f"/proc/{pid}/exe").resolve().parent for pid in pids]

    before, after = old.path.parent, new.path.parent
    atoll("put cart apples -w all --timeout 30s")
    atoll(f"testnet restart n1 g2 --executables {after}")
    cluster.kill("n1", "n2", "gateways")
    cluster.start("n1", "n2", "gateways")
    assert builds() == [after, before, before, before, after]
    atoll.fails(f"testnet start n3 --executables {after}", "n3 is already running", exit_code=2)
    atoll.fails(f"testnet up --executables {after}", "dev is running", exit_code=2)
    atoll.fails("testnet restart n3 --executables .", "contains atoll", exit_code=2)
    atoll(f"testnet restart n1 --executables {before}")
    assert builds() == [before, before, before, before, after]
    cluster.wait_for_convergence()
    with Atoll(cluster.gateways[1].http, cluster.token, discover=False) as client:
        assert client.bucket("default").get("cart", r="all").value == b"apples"


def test_indexes_answer_during_an_upgrade_and_a_rollback_and_become_exact(
    old, new, start_cluster, spawn, monkeypatch
):
    monkeypatch.setenv("ATOLL_BIN", str(old.path))
    start_cluster("--nodes 3")
    cluster, base = MixedCluster(old, new, spawn), 1234567890123456789
    old("bucket create orders --kind lww --strict --add-index id=/id:number --add-index tag=/tags")
    ids = {"a": base + 2, "b": base + 1, "c": base, "d": 1, "e": 2}
    for key, number in ids.items():
        old("put --bucket orders", key, json.dumps({"id": number, "tags": ["sea", key]}))

    def find(build, query):
        return "".join(build(f"find {query} --bucket orders --keys-only -o plain").split())

    page = old.json("find id --bucket orders --limit 1")["next"]

    def check_every_coordinator():
        for via in ["n1", "n2", "n3"]:
            assert find(old, f"id --to 3 --via {via}") == "de"
            assert sorted(find(new, f"id --page={page} --via {via}")) == list("abce")

    for node in ["n1", "n2"]:
        cluster.replace(new, node)
        check_every_coordinator()
        assert find(new, f"id --eq {base + 1} --via {node} -r all") == "b"
    cluster.replace(old, "n2")
    check_every_coordinator()
    cluster.replace(new, "n2", "n3")
    until("the exact index", lambda: check_every_coordinator() or find(new, "id") == "decba")
    new("bucket alter orders --wait")
    until("the elements of arrays", lambda: find(old, "tag --eq sea") == "abcde")

    cluster.replace(old, "n1", "n2", "n3")
    old("bucket alter orders --wait")
    assert find(old, "id") == "deabc"
    old("put f --bucket orders", json.dumps({"id": 3, "tags": ["sea"]}))
    cluster.replace(new, "n1", "n2", "n3")
    until("the write after the rollback", lambda: find(new, "tag --eq sea") == "abcdef")


def test_released_python_library_works_with_the_new_cluster(new, old_sources):
    environment = {
        "ATOLL_INSTALLED": 1,
        "PYTHONPATH": old_sources / "clients/python",
        "ATOLL_BIN": new.path,
    }
    tests = ["-s", old_sources / "clients/python/tests", "-p", "test_cluster.py"]
    run(sys.executable, "-m", "unittest", "discover", *tests, env=environment)
