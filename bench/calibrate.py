#!/usr/bin/env python3
"""Compares the predictions of `atoll tune` and `atoll explain` with measurements on testnets.

Each condition begins with a change to a cluster under load, and is measured at once and again 30 s
later. The script prints a table, draws a chart, and exits with 1 if a target is missed. It takes
about ten minutes and needs an otherwise idle machine.

Examples:
  bench/calibrate.py target/release/atoll --chart bench/calibration.svg
  bench/calibrate.py target/release/atoll --only "slow disk"
"""

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
import time

ONE, TWO = "--nodes 3", "--datacenters eu=3,us=3 --rtt 20ms"
# The testnet, the faults before the change, the faults after it, and the locations of the clients.
CONDITIONS = {
    "fast links": (ONE, ["slow 20ms"], [], ""),
    "slow links": (ONE, [], ["slow 20ms±5ms"], ""),
    "slow disk": (ONE, [], ["disk-slow n2 30ms"], ""),
    "slow node": (ONE, [], ["slow n2 25ms"], ""),
    "node down": (ONE, [], ["slow 10ms", "kill n3"], ""),
    "two datacenters": (TWO, [], ["slow eu us 30ms"], "--from eu --read-from us"),
}
GOALS = "--fresh 95% --within 5ms"
LOAD = "--keys 64 --value-bytes 100"


class Testnet:
    def __init__(self, atoll, home):
        self.program, self.environment = atoll, os.environ | {"ATOLL_HOME": home}

    def run(self, words, codes=(0,)):
        done = subprocess.run([self.program, *words.split(), "-o", "json"], env=self.environment,
                              capture_output=True, text=True)
        if done.returncode not in codes:
            sys.exit(f"error: atoll {words} failed:\n{done.stderr}")
        return done.stdout

    def json(self, words, codes=(0,)):
        return json.loads(self.run(words, codes))

    def inject(self, faults):
        self.run("testnet heal")
        for fault in faults:
            self.run(f"testnet fault add {fault}")


def setting(row):
    return row["r"], row["w"], row.get("max_staleness_ms")


def measure(net, sites):
    """Returns pairs of a predicted and a measured value by quantity, and the cost of the advice."""
    tuned = net.json(f"tune {GOALS} {sites} --read-ratio 0.5", (0, 1))
    predicted = {setting(row): row for row in tuned["settings"]}
    explained = None if sites else net.json("explain k -r 2 -w 2")["expected"]
    levels = "-r 1,2 -w 1,2" if tuned["down"] else "-r 1,2 -w 1..3"
    if sites:
        levels = "-r local-one,local-quorum,each-quorum -w local-quorum,quorum,each-quorum"
    sweep = net.json(f"bench sweep {GOALS} {sites} {levels} {LOAD} --rate 100 --for 2500ms")
    measured = {setting(row): row["steps"][0] for row in sweep["rows"]}
    pairs = {"p50": [], "fresh": [], "stale": []}
    for name in predicted.keys() & measured.keys():
        one, other = predicted[name], measured[name]
        pairs["p50"] += [(one[kind]["p50_ms"], other[kind]["p50_ms"]) for kind in ("read", "write")]
        pairs["fresh"] += [(one[at], other[at]) for at in ("fresh_immediately", "fresh") if one[at] is not None]
    if explained:
        tested = measured[2, 2, None]
        pairs["explain"] = [(explained[kind]["p50_ms"], tested[kind]["p50_ms"]) for kind in ("read", "write")]
    lowest = "-r local-one -w local-one" if sites else "-r 1 -w 1"
    run = net.json(f"bench run {sites} {lowest} --keys 16 --rate 600 --for 4s --no-probes")
    if run["staleness"]["share"] >= 0.01:
        pairs["stale"].append((run["sampled"]["share"], run["staleness"]["share"]))
    cost = lambda row: row["read"]["mean_ms"] + row["write"]["mean_ms"]
    best = min(cost(row) for row in measured.values() if not row["misses"])
    advised = measured[setting(tuned["best"])]
    return pairs, math.inf if advised["misses"] else cost(advised) / best


def is_close(quantity, predicted, measured):
    if quantity == "fresh":
        return abs(predicted - measured) <= 0.1
    if quantity == "stale":
        return measured / 1.5 <= predicted <= measured * 1.5
    return abs(predicted - measured) <= max(1, measured / 4)


# Each panel has a quantity, a title, the name of the vertical axis, its ticks, and its tolerance.
PANELS = [
    ("p50", "Median latency, ms", "predicted", [0.1, 1, 10, 100], lambda x: (x - max(1, x / 4), x + max(1, x / 4))),
    ("fresh", "Fresh reads, %", "predicted", [0, 0.25, 0.5, 0.75, 1], lambda x: (x - 0.1, x + 0.1)),
    ("stale", "Stale reads of a workload, %", "sampled by the nodes", [0.01, 0.1, 1], lambda x: (x / 1.5, x * 1.5)),
]
COLORS = ["#1d5fd1", "#b8500a", "#0b7a63", "#7a3fc9", "#c22745", "#66727e"]
SIZE, STEP, LEFT, TOP = 220, 295, 56, 44


def draw_panel(index, results):
    quantity, title, vertical, ticks, tolerance = PANELS[index]
    left, (low, high) = LEFT + index * STEP, (ticks[0], 200 if quantity == "p50" else 1)
    scale = math.log if low else float
    share = lambda value: (scale(min(max(value, low), high)) - scale(low)) / (scale(high) - scale(low))
    x, y = (lambda value: f"{left + SIZE * share(value):.1f}"), (lambda value: f"{TOP + SIZE * (1 - share(value)):.1f}")
    steps = [low * (high / low) ** (n / 50) if low else n / 50 for n in range(51)]
    band = [(v, tolerance(v)[0]) for v in steps] + [(v, tolerance(v)[1]) for v in reversed(steps)]
    yield f'<text x="{left}" y="26" font-weight="600">{title}</text>'
    yield f'<polygon fill="#e3ebf2" points="{" ".join(f"{x(a)},{y(b)}" for a, b in band)}"/>'
    yield f'<path fill="none" stroke="#9aa7b4" d="M{left} {TOP}v{SIZE}h{SIZE}M{left} {TOP + SIZE}l{SIZE} -{SIZE}"/>'
    for tick in ticks:
        label = f"{tick if quantity == 'p50' else tick * 100:g}"
        yield f'<text x="{x(tick)}" y="{TOP + SIZE + 17}" text-anchor="middle">{label}</text>'
        yield f'<text x="{left - 6}" y="{y(tick)}" dy="4" text-anchor="end">{label}</text>'
    yield f'<text x="{left + SIZE / 2}" y="{TOP + SIZE + 36}" text-anchor="middle">measured</text>'
    yield f'<text transform="translate({left - 36} {TOP + SIZE / 2})rotate(-90)" text-anchor="middle">{vertical}</text>'
    for (name, is_later), (pairs, _) in results.items():
        color = COLORS[list(CONDITIONS).index(name)]
        for predicted, measured in pairs[quantity]:
            yield (f'<circle cx="{x(measured)}" cy="{y(predicted)}" r="3.5" stroke="{color}" '
                   f'fill="{color if is_later else "none"}" fill-opacity=".7"/>')


def chart(results):
    parts = [part for index in range(len(PANELS)) for part in draw_panel(index, results)]
    for index, (name, color) in enumerate(zip(CONDITIONS, COLORS)):
        parts.append(f'<circle cx="{LEFT + index * 135}" cy="327" r="5" fill="{color}"/>'
                     f'<text x="{LEFT + 10 + index * 135}" y="331">{name}</text>')
    note = "A ring is a measurement just after the change, and a dot one 30 s later. The band is the target."
    return ('<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 890 368" font-family="system-ui, sans-serif" '
            'font-size="13" fill="#1f2328">\n<rect width="890" height="368" fill="#fff"/>\n'
            + "\n".join(parts) + f'\n<text x="{LEFT - 5}" y="355">{note}</text>\n</svg>\n')


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("atoll", type=os.path.abspath)
    parser.add_argument("--chart", help="the SVG file to write")
    parser.add_argument("--only", choices=CONDITIONS, action="append")
    options, results, is_met = parser.parse_args(), {}, True
    print("| Condition | p50 of `tune` | p50 of `explain` | Fresh reads | Stale reads | Recommended / best |")
    print("|---" * 6 + "|")
    for name in options.only or CONDITIONS:
        nodes, before, after, sites = CONDITIONS[name]
        with tempfile.TemporaryDirectory() as home:
            net = Testnet(options.atoll, home)
            net.run(f"testnet up {nodes} --allow-faults --base-port 17601")
            try:
                net.inject(before)
                net.run(f"bench run {sites} {LOAD} --rate 500 --for 3s")
                net.inject(after)
                changed_at = time.monotonic()
                for is_later in (False, True):
                    time.sleep(max(0, changed_at + 30 * is_later - time.monotonic()))
                    pairs, cost = results[name, is_later] = measure(net, sites)
                    cells = [name + (", 30 s later" if is_later else ", at once")]
                    for quantity in ("p50", "explain", "fresh", "stale"):
                        all_pairs = pairs.get(quantity, [])
                        misses = [pair for pair in all_pairs if not is_close(quantity, *pair)]
                        cells.append(f"{len(all_pairs) - len(misses)} of {len(all_pairs)}" if all_pairs else "")
                        for miss in misses:
                            print(f"{cells[0]}: {quantity}: predicted {miss[0]}, measured {miss[1]}", file=sys.stderr)
                        is_met &= not misses
                    is_met &= cost <= 1.25
                    print(f"| {' | '.join(cells)} | {cost:.2f} |", flush=True)
            finally:
                net.run("testnet down --remove")
    if options.chart:
        with open(options.chart, "w") as file:
            file.write(chart(results))
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
