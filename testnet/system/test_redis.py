"""Compares the Redis gateway with a real Redis server, and uses it with third-party clients."""

import contextlib
import itertools
import json
import random
import re
import subprocess
import urllib.parse
from http.client import HTTPConnection

import pytest
import redis
import scripts
import validation

from commands import ROOT, TARGET, atoll, run, until

# Each lowercase letter in a command template is replaced by a random one of these values.
PLACEHOLDERS = {
    "k": ["a", "b", "c", "d", "e"],
    "m": ["x", "y", "z", ""],
    "v": ["text", "", "7", "-3", "007", "9223372036854775806"],
    "i": ["0", "1", "2", "-1", "-2", "9"],
    "f": ["0", "1", "1.5", "-2", "inf"],
    "b": ["-inf", "+inf", "1", "(1", "(0"],
    "t": ["4000000000", "4100000000", "4200000000"],
    "c": ["NX", "XX", "GT", "LT"],
}
EVENTUAL_COMMANDS = """
    GET k, SET k v, SET k v EXAT t, SET k v KEEPTTL, MGET k k, MSET k v k v, STRLEN k,
    GETRANGE k i i, GETEX k PERSIST, INCR k, INCR k, DECR k, INCRBY k i, DECRBY k i, SADD k m m,
    SADD k m, SREM k m m, SMEMBERS k, SCARD k, SISMEMBER k m, SMISMEMBER k m m, SINTER k k,
    SUNION k k, SDIFF k k, SINTERCARD 2 k k LIMIT 1, HSET k m v m v, HGET k m, HMGET k m m,
    HGETALL k, HDEL k m m, HINCRBY k m i, HEXISTS k m, HKEYS k, HVALS k, HLEN k, HSTRLEN k m,
    ZADD k f m f m, ZADD k f m, ZREM k m, ZSCORE k m, ZRANK k m, ZREVRANK k m, ZCOUNT k b b,
    ZRANGE k i i WITHSCORES, ZREVRANGE k i i, ZRANGE k b b BYSCORE REV LIMIT i i,
    ZREMRANGEBYSCORE k b b, ZREMRANGEBYRANK k i i, DEL k k, DEL k k, UNLINK k, EXISTS k k, TYPE k,
    EXPIREAT k t, EXPIRE k -1, EXPIRETIME k, PERSIST k
"""
STRONG_COMMANDS = (
    EVENTUAL_COMMANDS
    + """,
    SETNX k v, SET k v NX, SET k v XX GET, MSETNX k v k v, GETSET k v, GETDEL k, APPEND k m,
    HSETNX k m v, ZINCRBY k f m, RENAME k k, EXPIREAT k t c, ZADD k c f m, ZADD k c CH f m f m,
    ZADD k c INCR f m, SETRANGE k i m, SETBIT k i i, BITCOUNT k i i, RENAMENX k k, COPY k k,
    SMOVE k k m, SUNIONSTORE k k k, SINTERSTORE k k k, SDIFFSTORE k k k, ZPOPMIN k, ZPOPMAX k i,
    ZUNIONSTORE k 2 k k, ZINTERSTORE k 2 k k AGGREGATE MAX, ZDIFFSTORE k 2 k k, ZRANGESTORE k k i i
"""
)
# The collections `set`, `hash`, `zset` and `lex` start with LARGE elements, which is three pages.
LARGE = 2500
LARGE_PLACEHOLDERS = {
    "k": ["set", "hash", "zset", "lex"],
    "m": [f"m{number}" for number in range(0, LARGE + 500, 7)],
    "i": [
        str(n) for n in (0, 0, 1, 9, 999, 1000, 1001, 2100, 9999, -1, -1, -2, -1000, -1001, -9999)
    ],
    "f": ["-200", "0", "0.5", "17", "inf"],
    "b": ["-inf", "+inf", "-200", "(-200", "0", "(0.5", "17", "(350"],
    "l": ["-", "+", "[m1", "(m1", "[m2000", "(m7", "[m1" + "x" * 1100],
    "t": PLACEHOLDERS["t"],
}
LARGE_COMMANDS = """
    SADD set m m, SREM set m m, SCARD set, SMISMEMBER set m m, SMEMBERS k, HSET hash m i m i,
    HINCRBY hash m i, HDEL hash m, HMGET hash m m, HLEN hash, HGETALL k, HGET k m, ZADD zset f m,
    ZREM zset m, ZCARD k, ZSCORE k m, ZRANK zset m, ZREVRANK lex m, ZCOUNT zset b b,
    ZRANGE zset i i WITHSCORES, ZREVRANGE zset i i, ZRANGEBYSCORE zset b b LIMIT i i,
    ZREVRANGEBYSCORE zset b b LIMIT 999 3, ZRANGEBYLEX lex l l LIMIT i i, ZREVRANGEBYLEX lex l l,
    ZLEXCOUNT lex l l, ZINTERCARD 2 zset set, EXPIREAT k t, EXPIRETIME k, PERSIST k, TYPE k
"""
LARGE_REMOVALS = """
    ZREMRANGEBYSCORE zset (-200 350, ZRANGE zset 0 -1, ZREMRANGEBYLEX lex [m1 (m2, ZCARD lex,
    ZREMRANGEBYRANK lex 0 -11, ZRANGE lex 0 -1, DEL set, SADD set a, SMEMBERS set, TTL set,
    ZADD zset 1 a, ZRANK zset a, EXPIREAT zset 1, ZADD zset 2 b, ZRANGE zset 0 -1 WITHSCORES,
    SET hash text, GET hash, TTL hash, DEL hash, HLEN hash, DBSIZE, FLUSHDB, DBSIZE
"""
# The numbers of the two databases.
STRONG = 0
EVENTUAL = 1
UNORDERED = {"SMEMBERS", "SINTER", "SUNION", "SDIFF", "HGETALL", "HKEYS", "HVALS"}

NODE_SCRIPT = """
const assert = require("assert"), client = require("redis").createClient({url: process.argv[1]});
client.connect().then(async () => {
    const names = Array.from({length: 100}, (_, number) => `node:${number}`), found = [];
    await Promise.all(names.map(name => client.hSet(name, {name})));
    for await (const page of client.scanIterator({MATCH: "node:*"})) found.push(...page);
    assert.deepEqual(found.sort(), names.sort());
    assert.deepEqual(await client.multi().set("node", 1).incr("node").exec(), ["OK", 2]);
    await client.close();
});
"""


@pytest.fixture
def start_redis_gateway(start_cluster, start_gateway):
    """A function that starts a gateway and returns its URL, including a token."""
    start_cluster("--nodes 3")
    token = atoll("serve token create ci --use 'timeout 30s'")
    return lambda options: start_gateway("redis", options).replace("://", f"://ci:{token}@")


@pytest.fixture
def url(start_redis_gateway):
    return start_redis_gateway("--databases redis,redis-large")


@pytest.fixture
def oracle_socket(spawn):
    options = ["--port", "0", "--unixsocket", "oracle", "--proto-max-bulk-len", "1mb", "--save", ""]
    server = spawn("redis-server", *options, stdout=subprocess.PIPE)
    assert any("ready to accept" in line.lower() for line in server.stdout)
    return "oracle"


@pytest.fixture(params=[STRONG, EVENTUAL], ids=["strong", "eventual"])
def database(request):
    return request.param


@pytest.fixture
def gateway(url, database):
    # `replies` expects the flat arrays of RESP2, whereas redis-py defaults to RESP3.
    return redis.from_url(url, db=database, protocol=2)


@pytest.fixture
def oracle(oracle_socket, database):
    return redis.Redis(unix_socket_path=oracle_socket, db=database, protocol=2)


@pytest.fixture
def rng(pytestconfig):
    return random.Random(pytestconfig.getoption("redis_seed"))


@pytest.mark.tools("redis-server")
@pytest.mark.parametrize("cases", [validation, scripts], ids=["arguments", "scripts"])
def test_replies_to_valid_and_invalid_input_agree_with_redis(url, oracle_socket, cases):
    address = urllib.parse.urlparse(url)

    def gateway():
        return validation.Connection((address.hostname, address.port), address.password)

    def oracle():
        return validation.Connection(oracle_socket)

    count, differences = cases.compare(gateway, oracle)
    assert not differences, f"{len(differences)} differences:\n" + "\n".join(differences[:50])
    print(f"{count} replies agree")
    assert gateway().call("FLUSHDB") == oracle().call("FLUSHDB")


@pytest.mark.tools("redis-server")
def test_replies_to_random_pipelines_agree_with_redis(gateway, oracle, database, rng):
    templates = STRONG_COMMANDS if database == STRONG else EVENTUAL_COMMANDS
    for _ in range(400):
        commands = random_pipeline(rng, templates, PLACEHOLDERS)
        compare_pipeline(gateway, oracle, commands, multi=database == STRONG and rng.random() < 0.3)


def random_pipeline(rng, templates, placeholders):
    commands = validation.parse(templates)
    return [
        [rng.choice(placeholders.get(part, [part])) for part in rng.choice(commands)]
        for _ in range(10)
    ]


def compare_pipeline(gateway, oracle, commands, multi=False):
    actual_replies = replies(gateway, commands, multi)
    expected_replies = replies(oracle, commands, multi)
    for command, actual, expected in zip(commands, actual_replies, expected_replies, strict=True):
        assert actual == expected, (
            f"{command!s:.200} returned {actual!s:.500}, but Redis returned "
            f"{expected!s:.500}; pipeline: {commands!s:.2000}"
        )


@pytest.mark.tools("redis-server")
def test_replies_on_large_collections_agree_with_redis(gateway, oracle, rng):
    """Compares commands on collections that a `map` database reads in several pages."""
    names = [f"m{number}" for number in range(LARGE)]
    scored = [(number % 1250 - 500, name) for number, name in enumerate(names)]
    fill = [
        ["SADD", "set", *names],
        ["HSET", "hash", *(word for score, name in scored for word in (name, score))],
        ["ZADD", "zset", *(word for pair in scored for word in pair)],
        ["ZADD", "lex", *(word for name in names for word in (0, name))],
    ]
    compare_pipeline(gateway, oracle, [["FLUSHDB"], *fill])
    for _ in range(40):
        compare_pipeline(gateway, oracle, random_pipeline(rng, LARGE_COMMANDS, LARGE_PLACEHOLDERS))
    for command, width in [("SSCAN set", 1), ("HSCAN hash", 2), ("ZSCAN zset", 2), ("SCAN", 1)]:
        for options in [[], ["MATCH", "*[1t]", "COUNT", 5000]]:
            actual, expected = (scan(side, command, options, width) for side in (gateway, oracle))
            assert sorted(actual) == sorted(set(expected)), f"{command} {options}"
    compare_pipeline(gateway, oracle, validation.parse(LARGE_REMOVALS))


def scan(client, command, options, width):
    """Yields the items of all pages, in tuples of `width`."""
    cursor = None
    while cursor != b"0":
        cursor, items = client.execute_command(*command.split(), cursor or 0, *options)
        yield from itertools.batched(items, width, strict=True)


def replies(client, commands, multi):
    client.response_callbacks.clear()
    pipeline = client.pipeline(transaction=multi)
    for command in commands:
        pipeline.execute_command(*command)
    for command, reply in zip(commands, pipeline.execute(raise_on_error=False), strict=True):
        if isinstance(reply, Exception):
            yield f"error: {reply}"
        else:
            yield sorted(reply) if command[0] in UNORDERED else reply


def test_lock_of_redis_py_is_exclusive_and_can_be_extended(url):
    client = redis.from_url(url)
    first, second = client.lock("lock", timeout=1000), client.lock("lock", timeout=1000)
    assert first.acquire(blocking=False)
    assert not second.acquire(blocking=False)
    assert first.extend(5000)
    assert client.ttl("lock") > 1000
    assert first.reacquire()
    assert client.ttl("lock") <= 1000
    first.release()
    assert second.acquire(blocking=False)


@pytest.mark.tools("node")
def test_node_redis_pipelines_scans_and_runs_a_transaction(url):
    manifest = ROOT / "clients/gateway/compatibility/javascript/package.json"
    version = json.loads(manifest.read_text())["dependencies"]["redis"]
    prefix = TARGET / "redis-clients"
    run("npm", "install", "--no-audit", "--ignore-scripts", "--prefix", prefix, f"redis@{version}")
    run("node", "-e", NODE_SCRIPT, url, env={"NODE_PATH": prefix / "node_modules"})


@pytest.mark.tools("redis-cli")
def test_every_increment_of_redis_benchmark_is_counted(url):
    load = ["-t", "ping,set,get,incr,sadd,hset", "-P", 16, "-c", 1, "-n", 320]
    run("redis-benchmark", "-u", url, *load)
    assert run("redis-cli", "-u", url, "GET", "counter:__rand_int__") == "320"


@pytest.mark.tools("redis-cli", "openssl")
def test_redis_cli_connects_with_tls_and_resp3(start_redis_gateway):
    request = "req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout key -out cert"
    run("openssl", *request.split())
    url = start_redis_gateway("--cert cert --key key")
    assert run("redis-cli", "-3", "--cacert", "cert", "-u", url, "PING") == "PONG"


def test_step_of_a_pipeline_takes_a_place_in_the_pool_of_requests_for_each_key(start_cluster):
    """With one place per step, enough pipelines overloaded the nodes, and their commands failed."""
    cluster = start_cluster("--nodes 3 --allow-faults --redis")
    login = {"Authorization": f"Bearer {cluster.token}"}

    def places():
        with contextlib.closing(HTTPConnection(cluster.url.removeprefix("http://"))) as gateway:
            gateway.request("GET", "/metrics", headers=login)
            page = gateway.getresponse().read().decode()
        return int(re.search(r'atoll_gateway_pool_used{pool="requests"} (\d+)', page)[1])

    with redis.Redis.from_url(cluster.gateways[0].redis, password=cluster.token) as client:
        for _ in range(20):
            client.get("key")  # The requests of a new token take many places until it has replies.
        connection = client.connection_pool.get_connection()
        cluster.slow("n1,n2,n3", "300ms")
        commands = [("SET", f"key{number}", "v") for number in range(30)]

        def holds_every_key():
            connection.send_packed_command(connection.pack_commands(commands))
            return places() >= len(commands)

        until("a step with a place for each key", holds_every_key)
