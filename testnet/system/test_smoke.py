"""End-to-end tests of the executables on five nodes."""

from pathlib import Path

import pytest

from commands import atoll, describe, until

pytestmark = pytest.mark.quick

NOT_FOUND = 3


@pytest.fixture(autouse=True)
def cluster(start_cluster):
    start_cluster("--nodes 5 --partitions 1024")
    atoll.eventually("testnet status")
    atoll("bucket alter default --timeout 10s")  # A busy disk can stall for more than the default.


def count_lines(line):
    return len(atoll(line).splitlines())


def test_overlapping_quorums_read_the_latest_write():
    for r, w in [(1, 1), (2, 2), (1, 3), (3, 1)]:
        for number in range(10):
            key = f"key-{r}-{w}-{number}"
            atoll(f"put {key} 'value {number}' -w {w}")
            if r + w > 3:
                assert atoll(f"get {key} -r {r} --raw") == f"value {number}"
            else:
                possibly_stale = atoll.attempt(f"get {key} -r {r}")
                assert possibly_stale.returncode in (0, NOT_FOUND), describe(possibly_stale)
    assert count_lines("keys --all --prefix key-2-2- -o plain") == 10


def test_blind_puts_create_siblings_and_a_regular_put_resolves_them():
    atoll("put cart apples --blind")
    atoll("put cart pears --blind")
    assert count_lines("get cart -o plain") == 2
    atoll.fails("get cart --raw", "2 siblings", exit_code=8)
    atoll("put cart both")
    assert atoll("get cart --raw") == "both"
    atoll("del cart")
    atoll.fails("get cart", "cart", exit_code=NOT_FOUND)


def test_invalid_requests_are_rejected_with_their_cause():
    atoll("bucket create set --kind set --timeout 10s")
    atoll("bucket create counter --kind counter --timeout 10s")
    for line, pattern in [
        ("put k v -w 0", "w=0"),
        ("put k v -w 4", "w=4"),
        ("get k -n 4", "n=4"),
        ("put k v -w 1 --dw 2", "dw=2"),
        ("get k -r most", "invalid consistency level"),
        ("get k --bucket other", "bucket `other`"),
        ("put k v --context garbage", "invalid value .garbage"),
        ("put k v -n 0", "n=0"),
        ("counter incr k --bucket set", "kind `set`"),
        ("bucket create counter --kind lww --n 99", "N=99"),
        ("put k v --ttl 0s", "TTL must be greater than 0"),
    ]:
        atoll.fails(line, pattern, exit_code=2)


def test_each_kind_of_bucket_returns_its_merged_value():
    for kind in ["counter", "set", "flag", "max", "map", "lww"]:
        atoll(f"bucket create {kind} --kind {kind} --timeout 10s")
    atoll("bucket create thin --kind register --n 2 --timeout 10s")

    atoll("put k thin --bucket thin")
    assert atoll("get k --bucket thin --raw") == "thin"
    for _ in range(10):
        atoll("counter incr hits --bucket counter")
    assert atoll("counter get hits --bucket counter -o plain") == "10"
    atoll("set add tags red green --bucket set")
    atoll("set rem tags red --bucket set")
    assert atoll("set members tags --bucket set -o plain") == "green"
    atoll("flag on lamp --bucket flag")
    assert atoll("get lamp --bucket flag -o plain") == "on"
    atoll("max put top 7 --bucket max")
    atoll("max put top 3 --bucket max")
    assert atoll("get top --bucket max -o plain") == "7"
    atoll("map update ann visits:counter+=5 tags:set+=x name:register=Ann --bucket map")
    assert "Ann" in atoll("get ann --bucket map -o plain")
    atoll("put k old --bucket lww")
    atoll("put k new --bucket lww --blind")
    assert atoll("get k --bucket lww --raw") == "new"


def test_session_and_multi_key_commands_read_their_writes():
    session = Path("session").absolute()
    atoll("put mine 1 -w 1 --session", session)
    assert atoll("get mine -r 1 --raw --session", session) == "1"
    atoll("mput a=1 b=2 c=3")
    assert count_lines("mget a b c -o plain") == 3
    atoll("explain mine")
    atoll("get mine --trace")


def owners_agree(key):
    return atoll.attempt(f"get {key} -r 3 -o json").stdout.count('"outcome": "current"') == 3


def test_no_key_is_lost_when_nodes_fail_join_and_leave():
    values = {f"during-{number}": f"v{number}" for number in range(40)}
    atoll("testnet kill n2")
    for key, value in values.items():
        atoll("put", key, value)
        assert atoll(f"get {key} --raw") == value
    atoll.fails("status", "^n2 +unreachable", exit_code=5)
    atoll.fails("testnet status", "^n2 +✗ dead", exit_code=5)

    atoll("testnet start n2")
    atoll.eventually("testnet status")
    for key in values:
        # The first read may find a stale owner and repair it.
        until(f"the owners of {key} to agree", lambda key=key: owners_agree(key))

    atoll("testnet add")
    atoll("testnet decommission n3")
    for key, value in values.items():
        assert atoll(f"get {key} -r all --raw") == value
    atoll.eventually("status")
    atoll.fails("cluster leave --dead n1 --yes", "cannot be removed with --dead", exit_code=2)
    atoll.fails("cluster join n3 --yes", "cannot rejoin", exit_code=2)

    assert atoll.json("bench run --for 3s --keys 2000")["schema"] == "atoll.bench/v2"
    atoll("testnet down")
    atoll.fails("get k", "cannot (reach|connect)", exit_code=4)
