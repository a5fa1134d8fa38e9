#!/usr/bin/env python3
"""Exhaustive model of a transaction across buckets. See ../strong.md for the protocol.

One transaction increments a key in each of two buckets. Every key is a linearizable register, so
Paxos is not modelled. The model explores every order of the steps of the first coordinator, of the
coordinator of a retry, of the anchor's proposer and of requests that find an intent. A coordinator
may stop at any point. Meanwhile a bucket may be dropped, the buckets may be extended to all
datacenters, and one of the two datacenters may be lost with the buckets that only it stores.

In every state, reads and a restore of each remaining bucket must show the increment exactly if the
transaction has committed, and no datacenter may store the name of a key that is pinned elsewhere.
When no step is left, no intent or commit record may remain. The exit status is 0 if that holds for
the protocol and fails for every mutation.

    python3 transactions.py
"""
import sys
from collections import deque, namedtuple

EU, US = frozenset({"eu"}), frozenset({"us"})
ALL = EU | US
BUCKETS = (0, 1)
PINS = [(EU, EU), (EU, ALL), (ALL, EU), (ALL, ALL), (EU, US)]

# Each mutation breaks one rule, and has the name of the simulator's mutation.
MUTATIONS = [
    "AnchorInUserBucket",  # The first key is the anchor.
    "DecideInNarrowestPin",  # The decision bucket has the narrowest pin instead of their union.
    "RetryWithNewAnchor",
    "FinishSkipsUnknown",  # The anchor's proposer skips a bucket of which it has not heard.
    "FinishWaitsForDropped",
    "CommitNamesPinnedKeys",  # There are no key lists.
    "FinishOnlyKeyList",
    "CheckFirstBucketOnly",
    "RestoreIgnoresForeignAnchor",
    "PrepareIgnoresPin",  # A prepare succeeds although its bucket has outgrown the anchor's.
    "AlterKeepsIntents",  # A bucket is extended without resolving such intents.
]

# A participant is ("key", bucket) or ("list", bucket). `intent` is the anchor of its intent.
Record = namedtuple("Record", "value intent ended", defaults=(0, None, None))
# An anchor in a decision bucket, or, with `pin` None, at the key of the first bucket.
Anchor = namedtuple("Anchor", "pin number")
# `unprepared` becomes None when a prepare has failed.
Coordinator = namedtuple("Coordinator", "anchor unprepared named")
State = namedtuple("State", [
    "pins",  # by bucket; None if it was dropped
    "extension",  # None, "begun", "copied", "finished" or "cancelled"
    "lost",  # the lost datacenter, or None
    "records",  # pairs of a participant and its record
    "decisions",  # pairs of an anchor and "aborted", "forgotten" or the participants to notify
    "planned",  # the anchor that the client has chosen
    "attempts",
    "coordinators",
    "committed",  # for the invariants only
])


class Violation(Exception):
    pass


def put(pairs, key, value):
    return frozenset({**dict(pairs), key: value}.items())


class Model:
    def __init__(self, pins, mutation, may_write):
        self.mutation, self.may_write = mutation, may_write
        none = frozenset()
        self.start = State(pins, None, None, none, none, None, 0, none, False)

    def pin(self, state, bucket):
        """Returns the datacenters that store any part of a bucket."""
        is_joint = state.extension in ("begun", "copied")
        return ALL if is_joint and state.pins[bucket] else state.pins[bucket]

    def record(self, state, participant):
        return dict(state.records).get(participant, Record())

    def is_gone(self, state, anchor):
        return state.pins[0] is None if anchor.pin is None else anchor.pin == state.lost

    def is_committed(self, state, anchor):
        decision = dict(state.decisions).get(anchor)
        return isinstance(decision, frozenset) and not self.is_gone(state, anchor)

    def covers(self, state, anchor, bucket):
        return anchor.pin is None or self.pin(state, bucket) <= anchor.pin

    def intents(self, state):
        return [(participant, record.intent) for participant, record in state.records
                if record.intent and state.pins[participant[1]]]

    def finish(self, state, participant, commit):
        record = self.record(state, participant)
        if record.intent:
            record = Record(record.value + commit, None, "done" if commit else "aborted")
        return state._replace(records=put(state.records, participant, record))

    def notify(self, state, participant):
        """Takes one step in finishing a committed participant. Also returns True if it was last."""
        kind, bucket = participant
        if state.pins[bucket] is None:
            return state, self.mutation != "FinishWaitsForDropped"
        key = ("key", bucket)
        if kind == "list" and self.mutation != "FinishOnlyKeyList":
            if self.record(state, participant).intent and self.record(state, key).intent:
                return self.finish(state, key, True), False
        return self.finish(state, participant, True), True

    def cancel(self, state, anchor):
        if anchor in dict(state.decisions):
            return state
        return state._replace(decisions=put(state.decisions, anchor, "aborted"))

    def client_steps(self, state):
        if None in state.pins:
            return
        pins = [self.pin(state, bucket) for bucket in BUCKETS]
        if state.planned is None:
            wrong = {"DecideInNarrowestPin": min(pins, key=len), "AnchorInUserBucket": None}
            pin = wrong.get(self.mutation, pins[0] | pins[1])
            yield "plan", state._replace(planned=Anchor(pin, 0))
            return
        checked = self.may_write[:1] if self.mutation == "CheckFirstBucketOnly" else self.may_write
        if state.attempts == 2 or not all(checked):
            return
        anchor = state.planned
        if self.mutation == "RetryWithNewAnchor":
            anchor = anchor._replace(number=state.attempts)
        keys = {("key", bucket) for bucket in BUCKETS if anchor.pin or bucket > 0}
        listed = {bucket for bucket in BUCKETS if anchor.pin not in (None, pins[bucket])}
        listed = set() if self.mutation == "CommitNamesPinnedKeys" else listed
        lists = {("list", bucket) for bucket in listed}
        named = frozenset(lists | {key for key in keys if key[1] not in listed})
        running = state.coordinators | {Coordinator(anchor, frozenset(keys | lists), named)}
        yield "send", state._replace(attempts=state.attempts + 1, coordinators=running)

    def coordinator_steps(self, state, coordinator):
        anchor, unprepared, named = coordinator
        ended = state._replace(coordinators=state.coordinators - {coordinator})
        yield "coordinator stops", ended
        for participant in unprepared or ():
            record, bucket, after = self.record(state, participant), participant[1], ended
            is_prepared = state.pins[bucket] is not None and record.ended != "aborted"
            if is_prepared and not record.intent and not record.ended:
                after = after._replace(
                    records=put(state.records, participant, record._replace(intent=anchor)))
            if self.mutation not in ("PrepareIgnoresPin", "DecideInNarrowestPin"):
                is_prepared = is_prepared and self.covers(state, anchor, bucket)
            rest = Coordinator(anchor, unprepared - {participant} if is_prepared else None, named)
            yield f"prepare {participant}", after._replace(coordinators=after.coordinators | {rest})
        if unprepared or self.is_gone(state, anchor) or anchor in dict(state.decisions):
            return
        if unprepared is None:
            yield "cancel", self.cancel(ended, anchor)
            return
        if anchor.pin is None:
            ended = ended._replace(records=put(state.records, ("key", 0), Record(1)))
        for kind, bucket in named:
            # Once an extension has begun, the bucket has been stored in both datacenters.
            if kind == "key" and anchor.pin and state.pins[bucket] and not state.extension:
                if not anchor.pin <= state.pins[bucket]:
                    raise Violation("the commit record names a key outside its datacenters")
        decisions = put(state.decisions, anchor, named)
        yield "commit", ended._replace(decisions=decisions, committed=True)

    def background_steps(self, state):
        for anchor, pending in state.decisions:
            if not self.is_committed(state, anchor):
                continue
            if not pending:
                yield "forget", state._replace(decisions=put(state.decisions, anchor, "forgotten"))
            for participant in pending:
                rest = put(state.decisions, anchor, pending - {participant})
                after, is_last = self.notify(state, participant)
                yield f"notify {participant}", after._replace(decisions=rest) if is_last else after
                if self.mutation == "FinishSkipsUnknown":
                    yield f"skip {participant}", state._replace(decisions=rest)
        for participant, anchor in self.intents(state):
            if self.is_committed(state, anchor):
                yield f"resolve {participant}", self.notify(state, participant)[0]
            elif anchor in dict(state.decisions) or self.is_gone(state, anchor):
                yield f"release {participant}", self.finish(state, participant, False)
            else:
                yield "abort", self.cancel(state, anchor)

    def operator_steps(self, state):
        for bucket in BUCKETS:
            if None not in state.pins:
                pins = tuple(None if other == bucket else state.pins[other] for other in BUCKETS)
                yield f"drop {bucket}", state._replace(pins=pins)
        if state.lost:
            return
        if state.extension is None:
            yield "begin extension", state._replace(extension="begun")
        elif state.extension == "begun":
            outgrown = [participant for participant, anchor in self.intents(state)
                        if not self.covers(state, anchor, participant[1])]
            if not outgrown or self.mutation == "AlterKeepsIntents":
                yield "copy", state._replace(extension="copied")
        elif state.extension == "copied":
            pins = tuple(pin and ALL for pin in state.pins)
            yield "finish extension", state._replace(extension="finished", pins=pins)
        for lost in (EU, US):
            pins = tuple(None if pin == lost else pin for pin in state.pins)
            extension = state.extension and "cancelled"
            yield f"lose {min(lost)}", state._replace(lost=lost, pins=pins, extension=extension)

    def check(self, state, is_quiet):
        for bucket in (bucket for bucket in BUCKETS if state.pins[bucket]):
            value, anchor, _ = self.record(state, ("key", bucket))
            applies = bool(anchor) and self.is_committed(state, anchor)
            if value + applies != state.committed:
                raise Violation(f"bucket {bucket} shows {value + applies} increments")
            if applies and anchor.pin and self.mutation == "RestoreIgnoresForeignAnchor":
                applies = False  # The restore finds no such anchor in the bucket itself.
            if value + applies != state.committed:
                raise Violation(f"a restore of bucket {bucket} lacks a committed increment")
        if state.committed and not all(self.may_write):
            raise Violation("a bucket was written without a grant")
        has_commit = any(self.is_committed(state, anchor) for anchor, _ in state.decisions)
        if is_quiet and (has_commit or self.intents(state)):
            raise Violation("an intent or a commit record remains forever")

    def explore(self):
        """Returns the number of states, and the shortest path to a violation or None."""
        previous, queue = {self.start: None}, deque([self.start])
        while queue:
            state = queue.popleft()
            try:
                steps = list(self.background_steps(state))
                self.check(state, all(after == state for _, after in steps))
                for coordinator in state.coordinators:
                    steps += self.coordinator_steps(state, coordinator)
            except Violation as violation:
                path = [str(violation)]
                while previous[state]:
                    name, state = previous[state]
                    path.append(name)
                return len(previous), path[::-1]
            for name, after in [*steps, *self.client_steps(state), *self.operator_steps(state)]:
                if after not in previous:
                    previous[after] = (name, state)
                    queue.append(after)
        return len(previous), None


def search(mutation):
    """Explores all pins, with and without the second grant, until it finds a violation."""
    total = 0
    for may_write in [(True, False), (True, True)]:
        for pins in PINS:
            states, path = Model(pins, mutation, may_write).explore()
            total += states
            if path:
                return total, path
    return total, None


def main():
    states, path = search(None)
    print(f"{'the protocol':28} {states} states, {', '.join(path or ['no violation'])}", flush=True)
    is_correct = path is None
    for mutation in MUTATIONS:
        _, path = search(mutation)
        result = f"caught after {len(path) - 1} steps: {path[-1]}" if path else "NOT CAUGHT"
        print(f"{mutation:28} {result}", flush=True)
        is_correct &= path is not None
    return 0 if is_correct else 1


if __name__ == "__main__":
    sys.exit(main())
