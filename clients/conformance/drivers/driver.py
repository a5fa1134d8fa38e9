"""The driver of the Python client. With the argument `asyncio`, it uses that API."""

import asyncio
import inspect
import json
import queue
import signal
import sys
import threading
import warnings
from concurrent.futures import Future

import atoll

IS_ASYNC = sys.argv[1:] == ["asyncio"]
DURATIONS = ("timeout", "ttl", "max_staleness", "downgrade_after", "attempt_timeout", "wait")
saved, output_lock = {}, threading.Lock()
interruptible = queue.Queue()
warnings.simplefilter("ignore", atoll.DowngradedWarning)


def raw(text):
    return text.encode("latin-1") if isinstance(text, str) else text


def shown(data):
    return None if data is None else data.decode("latin-1")


async def done(result):
    return await result if inspect.isawaitable(result) else result


async def listed(items):
    return [item async for item in items] if IS_ASYNC else list(items)


def options_of(fields):
    options = {}
    for name, value in fields.items():
        if name in DURATIONS:
            value /= 1000
        elif name in ("sort", "if_value", "start", "stop", "prefix"):
            value = raw(value)
        elif name in ("token", "if_revision", "since"):
            value = int(value)
        if name == "context":
            options["previous"] = saved[value].context
            continue
        options[name] = saved[value] if name == "previous" else value
    return options


def key_of(entry, client):
    key = raw(entry["key"])
    if "bucket" in entry:
        return client.bucket(entry["bucket"]).key(key, sort=raw(entry.get("sort")))
    return (key, raw(entry["sort"])) if "sort" in entry else key


def add_change(builder, name, change, **more):
    if "put" in change:
        builder.put(name, raw(change["put"]), **more)
    elif "increment" in change:
        builder.increment(name, int(change["increment"]), **more)
    elif "delete" in change:
        builder.delete(name, **more)
    elif "add" in change or "remove" in change:
        verb = "add" if "add" in change else "remove"
        getattr(builder, verb)(name, *map(raw, change[verb]))
    elif "enable" in change:
        (builder.enable if change["enable"] else builder.disable)(name)
    elif "raise" in change:
        builder.raise_to(name, int(change["raise"]))
    elif "update" in change:
        builder.update(name, map_update(change["update"]))
    elif "drop" in change:
        builder.drop(name, change["drop"])
    else:
        builder.check(name, **more)


def map_update(changes):
    update = atoll.MapUpdate()
    for change in changes:
        add_change(update, raw(change["key"]), change)
    return update


def has_value(reading):
    """Returns false for a row that was read with `keys_only`."""
    try:
        return bool(reading.kind)
    except atoll.InvalidRequestError:
        return False


def describe(result):
    """Returns the fields of any result that a case can expect."""
    if isinstance(result, (list, tuple)):
        return [describe(item) for item in result]
    if not hasattr(result, "receipt"):
        return shown(result) if isinstance(result, bytes) else result
    receipt = result.receipt
    fields = {
        "guarantee": receipt.guarantee,
        "coordinator": receipt.coordinator,
        "datacenter": receipt.datacenter,
        "replicas": len(receipt.replicas),
        "bounded": receipt.staleness is not None,
        "traced": "trace" in receipt.document,
    }
    for name in ("revision", "sum", "skipped", "offset", "token", "count", "sort", "values"):
        if not callable(value := getattr(result, name, None)):
            fields[name] = describe(value)
    if isinstance(result, (atoll.LogEntry, atoll.WatchEvent)):
        fields["values"] = [] if result.value is None else [shown(result.value)]
    if isinstance(result, atoll.FoundPage):
        fields.update(rows=describe(result.rows), next=result.next, left_out=result.left_out)
    if isinstance(result, atoll.FoundRow):
        fields["key"] = shown(result.key)
    if isinstance(result, atoll.Reading) and has_value(result):
        kind, fields["expires"] = result.kind, result.expires is not None
        if kind in ("register", "lww", "strong"):
            fields["values"] = sorted(map(shown, result.get().values))
        elif kind in ("counter", "max"):
            fields["number"] = result.count() if kind == "counter" else result.maximum() or 0
        elif kind == "flag":
            fields["enabled"] = result.is_enabled()
        elif kind == "set":
            fields["elements"] = sorted(map(shown, result.members()))
        else:
            entries = sorted(result.get_map().fields.items())
            fields["fields"] = [{**describe(it), "name": shown(name)} for (name, _), it in entries]
    return fields


def describe_page(page):
    changes = [
        {**describe(it.reading), "key": shown(it.key), "deleted": it.deleted} for it in page.changes
    ]
    return {"changes": changes, "cursor": page.cursor, "guarantee": page.receipt.guarantee}


def begin(call):
    """Starts a call. Only the main thread can receive a `KeyboardInterrupt`."""
    if IS_ASYNC:
        return asyncio.create_task(call())
    interruptible.put((call, outcome := Future()))
    return outcome


async def cancel(pending):
    """Returns true if the call ends with the cancellation."""
    if IS_ASYNC:
        pending.cancel()
        await asyncio.wait([pending])
        return pending.cancelled()
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    return isinstance(pending.exception(), KeyboardInterrupt)


async def execute(request):
    op, options = request["op"], options_of(request.get("options", {}))
    if op == "connect":
        options["tls"] = options.pop("ca", None)
        return (atoll.AsyncAtoll if IS_ASYNC else atoll.Atoll)(
            request["urls"], request["token"], **options
        )
    client, name = saved[request["client"]], request.get("bucket", "default")
    bucket = (
        saved[request["session"]]
        if "session" in request
        else client.bucket(name, **options_of(request.get("defaults", {})))
    )
    key, value, changes = raw(request.get("key")), raw(request.get("value")), request.get("changes")
    match op:
        case "gateway":
            return client.gateway
        case "create_bucket":
            spec = dict(request["spec"])
            await done(client.create_bucket(name, **spec.pop("properties", {}), **spec))
        case "alter_bucket":
            indexes, properties = request.get("indexes"), request.get("properties", {})
            return (await done(client.alter_bucket(name, indexes=indexes, **properties))).changed
        case "drop_bucket":
            await done(client.drop_bucket(name))
        case "bucket_info":
            info = await done(client.bucket_info(name))
            is_listed = name in [it.name for it in await done(client.buckets())]
            return {
                "kind": info.kind,
                "n": info.n,
                "properties": info.properties,
                "indexes": info.indexes,
                "builds": [vars(build) for build in info.builds],
                "listed": is_listed,
            }
        case "session":
            return bucket.session()
        case "get":
            return await done(bucket.read(key, **options))
        case "get_one":
            return (await done(bucket.get(key, **options))).value
        case "put":
            return await done(bucket.put(key, value, **options))
        case "delete" | "enable" | "disable":
            return await done(getattr(bucket, op)(key, **options))
        case "modify":
            merge = lambda values: None if value is None else b"".join(sorted(values)) + value
            return await done(bucket.modify(key, merge, **options))
        case "increment" | "raise":
            method = bucket.increment if op == "increment" else bucket.raise_to
            return await done(method(key, int(request["number"]), **options))
        case "add" | "remove":
            return await done(getattr(bucket, op)(key, *map(raw, request["elements"]), **options))
        case "update":
            return await done(bucket.update(key, map_update(changes), **options))
        case "keys":
            return sorted(await listed(bucket.keys(**options)))
        case "key_page":
            return await done(bucket.key_page(**options))
        case "range" | "range_first":
            rows = await listed(bucket.range(key, **options))
            return rows if op == "range" else rows[0]
        case "field":
            return (await done(bucket.get_map(key))).get(value)
        case "count_rows":
            return await done(bucket.range(key, **options).count())
        case "delete_range":
            return await done(bucket.delete_range(key, **options))
        case "find" | "find_first" | "find_page":
            query = bucket.find(request["index"], *map(raw, request.get("eq", [])), **options)
            if op == "find_page":
                return await done(query.page(request.get("cursor")))
            rows = await listed(query)
            return rows if op == "find" else rows[0]
        case "get_many" | "snapshot":
            keys = [key_of(entry, client) for entry in request["keys"]]
            found = await done(
                (bucket.snapshot if op == "snapshot" else bucket.read_many)(keys, **options)
            )
            return [found[key] for key in keys]
        case "batch" | "batch_rows":
            batch = bucket.batch(key, **options)
            for change in changes:
                add_change(batch, key_of(change, client), change)
                batch.replacing(saved.get(change.get("options", {}).get("previous")))
            results = await done(batch.execute())
            return results if op == "batch" else results[0]
        case "transact":
            transaction = bucket.transaction(**options)
            for change in changes:
                add_change(
                    transaction,
                    key_of(change, client),
                    change,
                    **options_of(change.get("options", {})),
                )
            return list((await done(transaction.commit())).values())
        case "watch":
            return bucket.watch(key, **options)
        case "follow_log":
            return bucket.log(key).follow(**options)
        case "follow_changes":
            return bucket.changes(request.get("cursor"), follow=True, **options)
        case "changes":
            pages = [
                describe_page(it)
                for it in await listed(bucket.changes(request.get("cursor"), **options))
            ]
            return {
                "changes": [it for page in pages for it in page["changes"]],
                "cursor": pages[-1]["cursor"],
                "guarantee": pages[-1]["guarantee"],
            }
        case "next":
            item = await done((anext if IS_ASYNC else next)(saved[request["stream"]]))
            return describe_page(item) if isinstance(item, atoll.ChangesPage) else item
        case "lock":
            return await done(bucket.lock(key, **options).acquire())
        case "begin_lock":
            return begin(bucket.lock(key, **options).acquire)
        case "begin_put":
            return begin(lambda: bucket.put(key, value, **options))
        case "cancel":
            return await cancel(saved[request["lease"]])
        case "holder":
            return await done(bucket.lock(key).holder())
        case "release":
            await done(saved[request["lease"]].release())
        case "wait_lost":
            return await done(saved[request["lease"]].wait_lost(request["number"] / 1000))
        case "append":
            return await done(bucket.log(key).append(value, **options))
        case "read_log":
            return await listed(bucket.log(key).read(**options))
        case "trim":
            return await done(bucket.log(key).trim(int(request["number"])))
        case _:
            raise ValueError(f"unknown operation {op}")


def describe_error(error):
    name = type(error).__name__.removeprefix("Atoll").removesuffix("Error")
    return {
        "class": "Timeout" if isinstance(error, atoll.AtollTimeoutError) else name,
        "effect": error.effect,
        "title": error.title,
        "message": str(error),
        "holder": getattr(error, "holder", None),
        "entry": error.entry and vars(error.entry),
        "failures": [describe_error(it) for _, it in getattr(error, "failures", [])],
    }


async def respond(request):
    try:
        result = saved[request.get("as", "")] = await execute(request)
        response = {"result": describe(result)}
    except atoll.AtollError as error:
        response = {"error": describe_error(error)}
    except TypeError as error:
        response = {"error": {"class": "Type", "message": str(error)}}
    except Exception as error:
        response = {"error": {"class": "Driver", "message": repr(error)}}
    with output_lock:
        print(json.dumps({"id": request["id"], **response}, default=lambda _: None), flush=True)


def read_requests():
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    for request in map(json.loads, sys.stdin):
        if IS_ASYNC:
            asyncio.run_coroutine_threadsafe(respond(request), loop)
        else:  # The coroutine is never suspended, so iterating over it runs it.
            threading.Thread(target=list, args=[respond(request).__await__()], daemon=True).start()
    interruptible.put(None)


def main():
    signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=read_requests, daemon=True).start()
    for call, outcome in iter(interruptible.get, None):
        try:
            outcome.set_result(call())
        except BaseException as error:
            outcome.set_exception(error)


main()
