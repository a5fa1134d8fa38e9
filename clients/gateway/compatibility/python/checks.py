"""Checks Python libraries, with their default settings, against the server at $REDIS_URL.

See testnet/system/test_redis_libraries.py for the protocol. With the argument `exclusive`, this
program instead runs the checks that clear the database, once each.
"""

import os
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

import django
import flask
import flask_caching
import flask_limiter
import flask_session
import limits
import redis
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches

URL = os.environ["REDIS_URL"]
WORKERS = 3
CALLS = 4  # per worker

BACKENDS = {
    "default": "django.core.cache.backends.redis.RedisCache",
    "django-redis": "django_redis.cache.RedisCache",
}
settings.configure(
    SECRET_KEY="test",
    CACHES={
        name: {"BACKEND": backend, "LOCATION": URL, "KEY_PREFIX": name}
        for name, backend in BACKENDS.items()
    },
)
django.setup()
client = redis.from_url(URL)


def django_cache(name="default"):
    cache = caches[name]
    cache.set("user", {"name": "ann"}, 1000)
    equal(cache.get("user"), {"name": "ann"})
    equal(cache.get("user", "absent", version=2), "absent")
    assert cache.touch("user", None) and cache.touch("user", 1000) and not cache.touch("none", 1)
    assert cache.has_key("user") and cache.delete("user") and not cache.delete("user")
    equal(sum(concurrently(lambda: cache.add("user", "ben"))), 1)
    equal(cache.incr_version("user"), 2)
    equal(cache.get_or_set("user", "other", version=2), "ben")
    assert cache.delete("user", version=2)

    cache.set_many({"a": 1, "b": [2]}, 1000)
    equal(cache.get_many(["a", "b", "c"]), {"a": 1, "b": [2]})
    cache.delete_many(["a", "b"])
    equal(cache.get_many(["a", "b"]), {})

    cache.set("hits", 0)
    each_number_once(concurrently(lambda: cache.incr("hits")))
    equal(cache.decr("hits", WORKERS * CALLS), 0)
    raises(ValueError, "not found", cache.incr, "none")
    cache.set("brief", 1, 1)
    until(lambda: cache.get("brief") is None)


def django_sessions():
    session = SessionStore()
    session["cart"] = [1, 2]
    session.save()
    old_key = session.session_key
    equal(SessionStore(old_key)["cart"], [1, 2])
    session.cycle_key()
    session.set_expiry(1000)
    session.save()
    key = session.session_key
    assert not session.exists(old_key) and SessionStore(key)["cart"] == [1, 2]
    assert 0 < client.ttl(caches["default"].make_key(session.cache_key)) <= 1000
    session.flush()
    assert "cart" not in SessionStore(key)


def django_redis():
    django_cache("django-redis")
    cache = caches["django-redis"]
    assert cache.set("page:1", "x", 1000, nx=True) and not cache.set("page:1", "y", nx=True)
    assert 0 < cache.ttl("page:1") <= 1000
    assert cache.persist("page:1") and cache.ttl("page:1") is None
    assert cache.pexpire("page:1", 500_000) and 0 < cache.pttl("page:1") <= 500_000
    cache.set("page:2", "y")
    equal(sorted(cache.keys("page:*")), ["page:1", "page:2"])
    equal(cache.delete_pattern("page:*", itersize=1000), 2)

    equal(cache.sadd("left", 1, 2), 2)
    assert cache.smove("left", "right", 2)
    equal(cache.sunionstore("both", "left", "right"), 2)
    equal(cache.smembers("both"), {1, 2})
    cache.delete_many(["left", "right", "both"])
    with cache.lock("lock", timeout=1000):
        assert not cache.lock("lock").acquire(blocking=False)


def redis_py_lock():
    first, second = client.lock("py:lock", timeout=1000), client.lock("py:lock", timeout=1000)
    assert first.acquire() and first.owned() and not second.acquire(blocking=False)
    assert first.extend(5000) and client.ttl("py:lock") > 1000
    assert first.reacquire() and client.ttl("py:lock") <= 1000
    assert first.extend(0.001, replace_ttl=True) and second.acquire()
    raises(redis.exceptions.LockNotOwnedError, "no longer owned", first.release)
    second.release()

    def increment():
        with client.lock("py:lock", timeout=1000):
            value = int(client.get("py:guarded")) + 1
            client.set("py:guarded", value)
            return value

    client.set("py:guarded", 0)
    each_number_once(concurrently(increment))


def limits_windows():
    storage, limit = limits.storage.storage_from_string(URL), limits.parse("7/hour")
    assert storage.check()
    for strategy in ["fixed-window", "sliding-window-counter"]:
        limiter = limits.strategies.STRATEGIES[strategy](storage)
        assert limiter.test(limit, strategy) and limiter.hit(limit, strategy, cost=2)
        equal(limiter.get_window_stats(limit, strategy).remaining, 5)
        equal(sum(concurrently(lambda: limiter.hit(limit, strategy))), 5)
        assert not limiter.test(limit, strategy)
        assert limiter.get_window_stats(limit, strategy).reset_time > time.time()
        limiter.clear(limit, strategy)


def flask_sessions():
    app = flask.Flask("sessions")
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client)
    flask_session.Session(app)

    @app.get("/<action>")
    def handle(action):
        visits = flask.session["visits"] = flask.session.get("visits", 0) + 1
        if action == "login":
            app.session_interface.regenerate(flask.session)
        elif action == "logout":
            flask.session.clear()
        return [visits, flask.session.sid]

    browser = app.test_client()
    actions = ["visit", "visit", "login", "visit", "logout"]
    visits, ids = zip(*(browser.get(f"/{action}").json for action in actions))
    equal(visits, (1, 2, 3, 4, 5))
    equal(client.exists(*(f"session:{id}" for id in ids)), 0)
    visits, id = browser.get("/visit").json
    assert visits == 1 and client.ttl(f"session:{id}") > 0 and client.delete(f"session:{id}")


def flask_caching_and_limiter():
    app = flask.Flask("cached")
    cache = flask_caching.Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": URL})
    limiter = flask_limiter.Limiter(lambda: "ann", app=app, storage_uri=URL)
    path = f"/{time.time_ns()}"

    @app.get(path)
    @limiter.limit("5/hour", scope=path)
    @cache.cached()
    def view():
        return str(time.time_ns())

    first = app.test_client().get(path).text
    responses = concurrently(lambda: app.test_client().get(path))
    equal([response.text for response in responses if response.status_code != 429], [first] * 4)
    cache.delete("hits")
    each_number_once(concurrently(lambda: cache.cache.inc("hits")))
    with app.app_context():
        assert cache.clear() and cache.get("hits") is None


def many_keys_and_clear():
    """Uses more keys than one transaction of a strong bucket can hold."""
    items = {f"item:{number}": number for number in range(130)}
    for name in BACKENDS:
        cache = caches[name]
        cache.set_many(items, 1000)
        equal(cache.get_many(items), items)
        if name == "django-redis":
            equal(cache.delete_pattern("item:*"), len(items))
        else:
            cache.delete_many(items)
        equal(cache.get_many(items), {})
        cache.set("last", 1)
        cache.clear()
        equal(client.dbsize(), 0)


def limits_unsupported():
    """The moving window needs lists, and reset() needs KEYS in a script. Neither may be ignored."""
    storage = limits.storage.storage_from_string(URL)
    limiter = limits.strategies.MovingWindowRateLimiter(storage)
    raises(redis.ResponseError, "no lists", limiter.hit, limits.parse("7/hour"))
    raises(redis.ResponseError, "not allowed from script", storage.reset)


def concurrently(call):
    with ThreadPoolExecutor(WORKERS) as pool:
        return list(pool.map(lambda _: call(), range(WORKERS * CALLS)))


def each_number_once(numbers):
    equal(sorted(numbers), list(range(1, WORKERS * CALLS + 1)))


def equal(actual, expected):
    assert actual == expected, f"{actual!r}, expected {expected!r}"


def raises(error_type, text, call, *arguments):
    try:
        result = call(*arguments)
    except error_type as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"{result!r}, expected {error_type.__name__}")


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.2)


def repeat(check):
    def report(event):
        os.write(1, f"{event} {check.__name__}\n".encode())

    report("started")
    try:
        while True:
            check()
            report("passed")
    except Exception:
        traceback.print_exc()
        report("failed")


if sys.argv[1:] == ["exclusive"]:
    limits_unsupported()
    many_keys_and_clear()
else:
    checks = [
        django_cache,
        django_sessions,
        django_redis,
        redis_py_lock,
        limits_windows,
        flask_sessions,
        flask_caching_and_limiter,
    ]
    with ThreadPoolExecutor(len(checks)) as threads:
        list(threads.map(repeat, checks))
