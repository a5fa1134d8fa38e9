#!/usr/bin/env python3
"""Randomized model of reads with a staleness bound. See ../staleness.md for the protocol.

The model simulates one partition on true time. Writes wait for a majority of the owners in the
coordinator's datacenter, and reads count a majority in each datacenter. Messages are lost, delayed
and reordered. Nodes are isolated, paused and crashed, lose their disks and miss ring changes.
Clocks have arbitrary offsets and drift. Moves, recovery and garbage collection are atomic steps.

A read that one replica answers must reflect every write that was acknowledged more than the bound
before it. The exit status is 0 if that holds for the protocol and fails for every mutation.

    python3 staleness.py [SEEDS]
"""
import heapq
import itertools
import random
import sys
from dataclasses import dataclass, field

BOUND, POLL_INTERVAL, DURATION = 200, 50, 15_000  # milliseconds
KEYS = 6
NEVER = float("-inf")
ABSENT = (frozenset(), frozenset())  # A record is (observed writes, live writes).

LINKS = ("isolate", "cut", "pause")
ALL_FAULTS = LINKS + ("crash", "disk", "move", "collect")

# Each mutation breaks one rule, and runs with the settings that expose it soonest.
MUTATIONS = {
    "a vote is stamped when the reply arrives": {"faults": LINKS},
    "the log has only coordinated writes": {"faults": LINKS},
    "the log omits deletes": {"faults": LINKS},
    "pending changes are ignored": {"faults": LINKS},
    "a log overflow is ignored": {"faults": LINKS, "log_max": 3},
    "a peer's restart is ignored": {"faults": ("cut", "crash")},
    "votes survive the reader's crash": {"faults": ("cut", "crash")},
    "the clock stops in a pause": {"faults": LINKS},
    "clock drift is ignored": {"faults": LINKS, "drift": 0.8},
    "fallbacks count for writes": {"faults": LINKS},
    "the peer does not fence polls": {"faults": ("cut", "move")},
    "votes survive a change of owners": {"faults": ("cut", "isolate", "move")},
    "a move needs only the new owners": {"faults": ("cut", "move")},
    "an unverified peer votes": {"faults": ("cut", "disk")},
    "an unverified reader votes": {"faults": ("cut", "disk")},
    "a fetch from an unverified peer counts": {"faults": ("cut", "disk")},
    "a comparison is not confirmed by a poll": {"faults": ("cut", "disk")},
    "a comparison ignores GC watermarks": {"faults": ("collect",)},
    "only the local datacenter votes": {"faults": LINKS, "datacenters": 2},
}


def join(left, left_watermark, right, right_watermark):
    """Joins two records. A value is obsolete if a higher watermark without a record covers it."""
    def surviving(record, watermark, other, other_watermark):
        return {write for write in record[1] if write in other[1] or not (
            write in other[0] or watermark < other_watermark >= write)}

    live = surviving(left, left_watermark, right, right_watermark)
    live |= surviving(right, right_watermark, left, left_watermark)
    return left[0] | right[0], frozenset(live)


@dataclass
class Votes:
    """A reader's knowledge of one peer. Times are readings of the reader's clock."""
    start: int = -1  # the peer's process
    cursor: int = 0
    polled_at: float = NEVER  # when the last accepted poll was sent
    vote: float = NEVER
    epoch: int = -1  # the epoch under which the vote is valid
    phase: str = "gap"  # gap, comparing, compared or following
    compared_at: float = NEVER
    attempt: int = 0
    pending: dict = field(default_factory=dict)  # (key, change) -> the key's vote


class Node:
    def __init__(self, datacenter, offset, rate):
        self.datacenter, self.offset, self.rate = datacenter, offset, rate
        self.records, self.disk, self.watermark = [ABSENT] * KEYS, [ABSENT] * KEYS, 0
        self.snapshot = (list(self.disk), 0)
        self.start, self.epoch, self.is_verified = 0, 0, True
        self.log, self.applied, self.votes = [], set(), {}
        self.isolated_until = self.paused_until = self.outdated_until = 0


class Simulation:
    def __init__(self, seed, mutation=None, faults=ALL_FAULTS, datacenters=1, drift=0.01,
                 log_max=12, is_owner_down=False):
        self.random, self.mutation, self.faults = random.Random(seed), mutation, faults
        self.drift, self.log_max = drift, log_max
        self.now, self.events, self.ids = 0, [], itertools.count(1)
        uniform = self.random.uniform
        groups = [[Node(datacenter, uniform(0, 1e7), 1 + uniform(-drift, drift)) for _ in range(5)]
                  for datacenter in range(datacenters)]
        self.nodes = [node for group in groups for node in group]
        # By epoch: one owner set, or the old and the new one. A set has a list per datacenter.
        self.views = [[[group[:3] for group in groups]]]
        self.down = groups[-1][2] if is_owner_down else None
        self.cut_until = {}
        self.acknowledged, self.replaced = [[] for _ in range(KEYS)], set()
        self.reads = self.local_reads = self.stale_reads = 0

    def run(self):
        for step in [self.write, self.read, self.poll_all, self.repair, self.spread_view]:
            self.after(self.random.random(), step)
        if self.faults:
            self.after(500, self.inject_fault)
        while self.now < DURATION and not (self.mutation and self.stale_reads):
            self.now, _, step = heapq.heappop(self.events)
            step()
        return self

    # Time and the network

    def after(self, delay, step):
        heapq.heappush(self.events, (self.now + delay, next(self.ids), step))

    def clock(self, node):
        return node.offset + self.now * node.rate

    def on(self, node, delay, step):
        """Runs a step on a node unless it restarts first. A pause postpones the step."""
        start = node.start

        def fire():
            if node.start == start and self.now < node.paused_until:
                self.after(node.paused_until - self.now, fire)
            elif node.start == start:
                step()
        self.after(delay, fire)

    def is_running(self, node):
        return node is not self.down and self.now >= node.paused_until

    def is_connected(self, a, b):
        until = max(a.isolated_until, b.isolated_until, self.cut_until.get(frozenset((a, b)), 0))
        return self.now >= until and self.down not in (a, b)

    def send(self, sender, receiver, step):
        chance = self.random.random() if self.faults else 1
        if self.is_connected(sender, receiver) and chance > 0.05:
            is_near = len(self.nodes) > 5 and sender.datacenter == receiver.datacenter
            delay = self.random.expovariate(1 / 300) if chance < 0.15 else self.random.random()
            self.on(receiver, delay + (0 if is_near else 30), step)

    def call(self, caller, callee, respond, receive):
        start = caller.start

        def handle():
            reply = respond()
            self.send(callee, caller, lambda: caller.start == start and receive(reply))
        self.send(caller, callee, handle)

    # Replication

    def owners(self, epoch):
        sets = self.views[epoch]
        return [node for node in self.nodes if any(node in s[node.datacenter] for s in sets)]

    def has_quorum(self, epoch, nodes, datacenter=None, sets=slice(None)):
        """Requires a majority in one datacenter, or in each, of every owner set."""
        return all(sum(node in nodes for node in group) >= 2
                   for owner_set in self.views[epoch][sets] for group in owner_set
                   if datacenter in (None, group[0].datacenter))

    def apply(self, node, key, change, watermark=0, is_own=False):
        """Joins a state into a record, and logs it in the same step."""
        before = node.records[key]
        after = join(before, node.watermark, change, watermark)
        if not after[1] and all(write <= node.watermark for write in after[0]):
            node.records[key] = ABSENT
        elif after != before:
            node.records[key] = after
            node.applied |= {(key, change), (key, after)}
            if not (self.mutation == "the log has only coordinated writes" and not is_own
                    or self.mutation == "the log omits deletes" and not change[1]):
                node.log.append((key, change))

    def copy(self, node, records, watermark):
        for key, record in enumerate(records):
            self.apply(node, key, record, watermark)
        node.watermark = max(node.watermark, watermark)
        node.disk = list(node.records)

    def write(self):
        self.after(self.random.expovariate(1 / 25), self.write)
        coordinator, key = self.random.choice(self.nodes), self.random.randrange(KEYS)
        epoch, write, acks = coordinator.epoch, next(self.ids), {}
        if not self.is_running(coordinator) or coordinator not in self.owners(epoch):
            return
        observed, is_put = coordinator.records[key][0], self.random.random() < 0.6
        change = (observed | {write}, frozenset([write] if is_put else []))
        self.replaced |= observed

        def count(owner, start):
            was_complete = self.has_quorum(epoch, acks, coordinator.datacenter)
            acks[owner] = start
            if not was_complete and self.has_quorum(epoch, acks, coordinator.datacenter):
                if all(node.start == start for node, start in acks.items()):  # the restart fence
                    self.acknowledged[key].append((self.now, change))

        def store(owner):
            def accepts():
                return (owner.epoch <= epoch and owner in self.owners(owner.epoch)
                        and write > owner.watermark)

            def sync():
                owner.disk[key], start = owner.records[key], owner.start
                if accepts() and owner is coordinator:
                    count(owner, start)
                elif accepts():
                    self.send(owner, coordinator, lambda: count(owner, start))
            if accepts():
                self.apply(owner, key, change, is_own=owner is coordinator)
                self.on(owner, self.random.uniform(1, 5), sync)

        store(coordinator)
        for owner in self.owners(epoch):
            if owner is coordinator:
                continue
            self.send(coordinator, owner, lambda owner=owner: store(owner))
            if self.mutation == "fallbacks count for writes":
                if not self.is_connected(coordinator, owner):
                    count(owner, owner.start)

    def repair(self):
        """Stands for hinted handoff and periodic anti-entropy."""
        self.after(1000, self.repair)
        source, target = self.random.sample(self.owners(-1), 2)
        is_current = source.epoch == target.epoch == len(self.views) - 1
        if is_current and self.is_connected(source, target):
            for key, record in enumerate(source.records):
                self.apply(target, key, record, source.watermark)

    # The protocol

    def poll_all(self):
        self.after(POLL_INTERVAL, self.poll_all)
        for reader in self.nodes:
            owners = self.owners(reader.epoch)
            if self.is_running(reader) and reader in owners:
                for peer in owners:
                    if peer is not reader:
                        self.poll(reader, peer, reader.votes.setdefault(peer, Votes()))

    def poll(self, reader, peer, votes):
        sent_at, epoch, start, cursor = self.clock(reader), reader.epoch, votes.start, votes.cursor

        def respond():
            is_same_log = start == peer.start or (
                self.mutation == "a peer's restart is ignored" and start >= 0)
            has_overflowed = len(peer.log) - cursor > self.log_max
            has_gap = not is_same_log or (
                has_overflowed and self.mutation != "a log overflow is ignored")
            is_current = peer.epoch == epoch or (
                self.mutation == "the peer does not fence polls" and peer.epoch > epoch)
            may_vote = is_current and (
                peer.is_verified or self.mutation == "an unverified peer votes")
            changes = peer.log[max(cursor, len(peer.log) - self.log_max):]
            return peer.start, len(peer.log), has_gap, may_vote, changes

        def receive(reply):
            if sent_at < votes.polled_at or epoch != reader.epoch:
                return
            stamp = sent_at
            if self.mutation == "a vote is stamped when the reply arrives":
                stamp = self.clock(reader)
            votes.start, votes.cursor, has_gap, may_vote, changes = reply
            if votes.epoch != epoch:
                votes.epoch, votes.vote, votes.phase = epoch, NEVER, "gap"
            if has_gap or not may_vote:
                votes.phase = "gap"  # The vote remains, and ages.
            for key, change in changes if votes.phase != "gap" else []:
                if (key, change) not in reader.applied:
                    votes.pending.setdefault((key, change), votes.polled_at)
            votes.polled_at = sent_at
            if votes.phase == "compared" and sent_at > votes.compared_at:
                votes.phase = "following"
            if votes.phase == "following":
                votes.vote = stamp
            if votes.phase == "gap" and may_vote:
                self.compare(reader, peer, votes)
            self.fetch_pending(reader, peer, votes)
        self.call(reader, peer, respond, receive)

    def compare(self, reader, peer, votes):
        """Closes a gap. The comparison may reach a later process than the poll did."""
        votes.phase, votes.attempt = "comparing", next(self.ids)
        attempt, epoch = votes.attempt, reader.epoch

        def is_current():
            return (votes.phase, votes.attempt, epoch) == ("comparing", attempt, reader.epoch)

        def receive(reply):
            records, watermark = reply
            if not is_current():
                return
            if self.mutation == "a comparison ignores GC watermarks":
                watermark = 0
            self.copy(reader, records, watermark)
            votes.phase, votes.compared_at = "compared", self.clock(reader)
            if self.mutation == "a comparison is not confirmed by a poll":
                votes.phase, votes.vote = "following", votes.polled_at

        def time_out():
            if is_current():
                votes.phase = "gap"
        self.on(reader, self.random.uniform(0, 60), lambda: self.call(
            reader, peer, lambda: (list(peer.records), peer.watermark), receive))
        self.on(reader, 400, time_out)

    def fetch_pending(self, reader, peer, votes):
        votes.pending = {change: vote for change, vote in votes.pending.items()
                         if change not in reader.applied}
        for key in sorted({key for key, _ in votes.pending}):
            changes, epoch = [change for change in votes.pending if change[0] == key], reader.epoch

            def respond(key=key, epoch=epoch):
                counts = peer.epoch == epoch and (
                    peer.is_verified or self.mutation == "a fetch from an unverified peer counts")
                return counts, peer.records[key], peer.watermark

            def receive(reply, key=key, changes=changes, epoch=epoch):
                counts, record, watermark = reply
                if counts and reader.epoch == epoch:
                    self.apply(reader, key, record, watermark)
                    for change in changes:
                        votes.pending.pop(change, None)
            self.call(reader, peer, respond, receive)

    def read(self):
        self.after(self.random.expovariate(1 / 5), self.read)
        reader, key = self.random.choice(self.nodes), self.random.randrange(KEYS)
        if not self.is_running(reader) or reader not in self.owners(reader.epoch) or self.now < 500:
            return
        self.reads += 1
        if not reader.is_verified and self.mutation != "an unverified reader votes":
            return
        slowest_rate = 1 if self.mutation == "clock drift is ignored" else 1 - self.drift
        voters = [reader]
        for peer, votes in reader.votes.items():
            vote = votes.vote
            if self.mutation != "pending changes are ignored":
                vote = min([vote] + [held for change, held in votes.pending.items()
                                     if change[0] == key and change not in reader.applied])
            is_valid = (votes.epoch == reader.epoch
                        or self.mutation == "votes survive a change of owners")
            if is_valid and (self.clock(reader) - vote) / slowest_rate <= BOUND:
                voters.append(peer)
        only = reader.datacenter if self.mutation == "only the local datacenter votes" else None
        sets = slice(-1 if self.mutation == "a move needs only the new owners" else 0, None)
        if self.has_quorum(reader.epoch, voters, only, sets):
            self.local_reads += 1
            self.stale_reads += self.is_too_stale(key, reader.records[key][1])

    def is_too_stale(self, key, live):
        """Looks for an old write whose value is missing, or whose replaced values are visible."""
        return any(written - live - self.replaced or live & (observed - written)
                   for time, (observed, written) in self.acknowledged[key]
                   if time < self.now - BOUND)

    # Faults and background work

    def inject_fault(self):
        self.after(self.random.expovariate(1 / 500), self.inject_fault)
        node, other = self.random.sample(self.owners(-1), 2)
        fault, length = self.random.choice(self.faults), self.random.uniform(50, 1500)
        if fault == "isolate":
            node.isolated_until = self.now + length
        elif fault == "cut":
            self.cut_until[frozenset((node, other))] = self.now + length
        elif fault == "pause" and self.is_running(node):
            node.paused_until = self.now + length
            if self.mutation == "the clock stops in a pause":
                node.offset -= length * node.rate
        elif fault == "crash":
            self.restart(node)
        elif fault == "disk":
            # Another owner misses writes, and then reaches only the node that loses them.
            other.isolated_until = self.now + 700
            for owner in self.owners(-1):
                if owner is not node:
                    self.cut_until[frozenset((owner, other))] = self.now + 700 + length
            self.after(self.random.uniform(700, 850), lambda: self.lose_disk(node, length))
        elif fault == "move" and self.is_stable():
            self.begin_move(node, other, length)
        elif fault == "collect" and self.is_stable():
            self.collect(node)

    def is_stable(self):
        return len(self.views[-1]) == 1 and all(node.is_verified for node in self.nodes)

    def lose_disk(self, node, length):
        """Restarts a node with an empty or an old disk."""
        if self.is_stable() and node in self.owners(-1):
            node.disk, node.watermark = self.random.choice([node.snapshot, ([ABSENT] * KEYS, 0)])
            node.is_verified = False
            self.restart(node)
            self.after(length, lambda: self.recover(node))

    def restart(self, node):
        node.start, node.log, node.applied = node.start + 1, [], set()
        node.records, node.disk = list(node.disk), list(node.disk)
        if self.mutation != "votes survive the reader's crash":
            node.votes = {}

    def recover(self, node):
        """Verifies a node that has lost data, by copying from every other owner."""
        others = [owner for owner in self.owners(-1) if owner is not node]
        if not all(self.is_connected(node, other) for other in others):
            self.after(100, lambda: self.recover(node))
            return
        for other in others:
            self.copy(node, other.records, other.watermark)
        node.is_verified = True

    def spread_view(self):
        self.after(20, self.spread_view)
        node = self.random.choice(self.nodes)
        if self.now >= max(node.isolated_until, node.outdated_until) and self.is_running(node):
            self.adopt_view(node)

    def adopt_view(self, node):
        epochs = range(node.epoch, len(self.views))
        if len(epochs) > 1 and not all(node in self.owners(epoch) for epoch in epochs):
            node.records, node.disk, node.watermark = [ABSENT] * KEYS, [ABSENT] * KEYS, 0
            node.applied, node.snapshot = set(), ([ABSENT] * KEYS, 0)
        node.epoch = epochs[-1]

    def begin_move(self, leaving, outdated, length):
        """Replaces up to two owners of a datacenter. One owner may miss the change for a while."""
        old, datacenter = self.views[-1][0], leaving.datacenter
        spare = [node for node in self.nodes
                 if node.datacenter == datacenter and node not in old[datacenter]]
        joining = self.random.sample(spare, self.random.choice([1, 2]))
        staying = [node for node in old[datacenter] if node is not leaving][:3 - len(joining)]
        new = [staying + joining if group is old[datacenter] else group for group in old]
        self.views.append([old, new])
        if self.random.random() < 0.5:
            outdated.outdated_until = self.now + 2 * length
        self.after(length / 2, lambda: self.finish_move(old, new, joining))

    def finish_move(self, old, new, joining):
        """Copies from a majority of the old owners in each datacenter, once they have the view."""
        epoch = len(self.views) - 1
        sources = [node for group in old for node in group if node.epoch == epoch]
        if not self.has_quorum(epoch, sources, sets=slice(1)):
            self.after(50, lambda: self.finish_move(old, new, joining))
            return
        for node in joining:
            self.adopt_view(node)
            for source in sources:
                self.copy(node, source.records, source.watermark)
        self.views.append([new])

    def collect(self, node):
        """Synchronizes all owners, raises their watermarks and removes their tombstones.

        One owner may then return to an old disk without noticing. Strict reads remain correct,
        because the other owners' watermarks show that its values were deleted.
        """
        owners, watermark = self.owners(-1), next(self.ids)
        if any(owner.epoch != len(self.views) - 1 for owner in owners):
            return
        for source, target in list(itertools.permutations(owners, 2)) * 2:
            self.copy(target, source.records, source.watermark)
        for owner in owners:
            owner.records = [record if record[1] else ABSENT for record in owner.records]
            owner.disk, owner.watermark = list(owner.records), watermark
        snapshot, node.snapshot = node.snapshot, (list(node.disk), watermark)
        if self.faults == ("collect",):
            node.disk, node.watermark = snapshot
            self.restart(node)


def report(name, seeds, **settings):
    """Prints the totals of several runs, and returns the number of reads that were too stale."""
    runs = [Simulation(seed, **settings).run() for seed in range(seeds)]
    reads, local = sum(run.reads for run in runs), sum(run.local_reads for run in runs)
    stale = sum(run.stale_reads for run in runs)
    print(f"{name:42} {reads:7} reads {local / reads:6.1%} from one replica {stale:3} too stale",
          flush=True)
    return stale


def is_caught(mutation, seeds):
    for seed in range(seeds):
        if Simulation(seed, mutation, **MUTATIONS[mutation]).run().stale_reads:
            print(f"{mutation:42} caught with seed {seed}", flush=True)
            return True
    print(f"{mutation:42} NOT CAUGHT", flush=True)
    return False


def main():
    seeds = int(sys.argv[1]) if len(sys.argv) > 1 else 24
    stale = report("all faults", seeds)
    stale += report("all faults, two datacenters", max(seeds // 4, 1), datacenters=2)
    for faults in [("cut", "disk"), ("cut", "isolate", "move"), ("collect",)]:
        stale += report(", ".join(faults), max(seeds // 4, 1), faults=faults)
    stale += report("80% clock drift", max(seeds // 8, 1), faults=LINKS, drift=0.8)
    for datacenters, name in [(1, "three zones"), (2, "two datacenters")]:
        healthy = {"faults": (), "datacenters": datacenters}
        stale += report(f"{name}, healthy", 1, **healthy)
        stale += report(f"{name}, one owner down", 1, is_owner_down=True, **healthy)
    caught = [is_caught(mutation, 5 * seeds) for mutation in MUTATIONS]
    return 1 if stale or not all(caught) else 0


if __name__ == "__main__":
    sys.exit(main())
