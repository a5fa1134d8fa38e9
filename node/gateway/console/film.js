// A request as something that can be watched: its receipt becomes a film.
//
// Each node notes its steps by its own clock, from the moment the request came to it. Between `sent to n2` and `answered by n2` lies the
// way there and back and what n2 has noted, so n2's clock is put in the middle. Then time is stretched: the order is the measured one, and
// every way takes long enough for eyes to follow.

/** Numbers of the steps that a film is made of; they never change their meaning. */
const STEP = {
  arrived: 1, handedOver: 4, handedBack: 5, ownCopyRead: 10, sent: 11, sentToFallback: 12,
  written: 15, fsynced: 16, answered: 17, refused: 18, replied: 23,
};
const asks = ({ number }) => [STEP.handedOver, STEP.sent, STEP.sentToFallback].includes(number);
const hears = ({ number }) => [STEP.handedBack, STEP.answered, STEP.refused].includes(number);

/** The shortest time on the screen for a way, in milliseconds. */
const WAY = 620;
/** The rest at the end. */
const REST = 300;
/** Who asks: the middle of the ring. */
export const YOU = "you";

/**
 * `ways` go from a node to another one, `has` says when a replica has answered or has the value, `counts` are those times that count
 * towards the quorum. All times are places in the film; `micros(at)` says what a place was by the clock.
 */
export function film(receipt, isWrite) {
  const steps = receipt.trace?.steps ?? [];
  const of = Map.groupBy(steps, (step) => step.node);
  const length = (node) => of.get(node)?.at(-1)?.micros ?? 0;
  const asked = new Set(steps.filter(asks).map((step) => step.peer));
  const first =
    steps.find((step) => step.number === STEP.arrived && !asked.has(step.node))?.node ?? receipt.coordinator;

  const ways = [];
  const has = new Map();
  const counts = [];
  const visit = (node, began) => {
    const own = of.get(node) ?? [];
    for (const step of own.filter(asks)) {
      const sent = began + step.micros;
      const answer = own.find((other) => hears(other) && other.peer === step.peer && other.micros >= step.micros);
      const heard = answer && began + answer.micros;
      const there = answer ? sent + Math.max(1, (heard - sent - length(step.peer)) / 2) : Infinity;
      const kind = isWrite ? "value" : "question";
      ways.push({ from: node, to: step.peer, start: sent, end: there, kind });
      if (!answer) continue;
      if (step.number === STEP.handedOver || of.has(step.peer)) visit(step.peer, there);
      const replied = Math.min(there + length(step.peer), heard - 1);
      ways.push({ from: step.peer, to: node, start: replied, end: heard, kind: isWrite ? "done" : "value" });
      if (answer.number === STEP.answered) {
        if (!has.has(step.peer)) has.set(step.peer, isWrite ? Math.min(there + length(step.peer), replied) : there);
        if (node === receipt.coordinator) counts.push({ node: step.peer, at: heard });
      }
    }
    const done =
      own.find((step) => step.number === (isWrite ? STEP.fsynced : STEP.ownCopyRead)) ??
      own.find((step) => isWrite && step.number === STEP.written);
    if (done && !has.has(node)) has.set(node, began + done.micros);
    if (done && node === receipt.coordinator) counts.push({ node, at: began + done.micros });
  };
  visit(first, 0);
  const end = of.get(first)?.findLast((step) => step.number === STEP.replied)?.micros ?? length(first);
  ways.unshift({ from: YOU, to: first, start: -1, end: 0, kind: isWrite ? "value" : "question" });
  ways.push({ from: first, to: YOU, start: end, end: end + 1, kind: isWrite ? "done" : "value" });
  counts.sort((a, b) => a.at - b.at);

  // time, stretched: nothing changes its order, and no way is shorter than WAY
  const moments = [...ways.flatMap((way) => [way.start, way.end]), ...has.values(), ...counts.map((one) => one.at)];
  const clock = [...new Set(moments.filter(Number.isFinite))].sort((a, b) => a - b);
  const places = [];
  clock.forEach((moment, index) => {
    const since = index ? moment - clock[index - 1] : 0;
    const pause = index ? places[index - 1] + 40 + 70 * Math.log10(1 + since / 20) : 0;
    const arriving = ways.filter((way) => way.end === moment).map((way) => places[clock.indexOf(way.start)] + WAY);
    places.push(Math.max(pause, ...arriving));
  });
  const place = (moment) => places[clock.indexOf(moment)];
  const answered = place(end + 1);
  for (const way of ways) {
    way.start = place(way.start);
    way.isLate = way.end === Infinity;
    way.end = way.isLate ? way.start + WAY : place(way.end);
  }
  for (const [node, moment] of has) has.set(node, place(moment));
  // who had not answered when the caller was answered has the value, or has not, a little later
  const late = ways.filter((way) => way.isLate && isWrite).map((way) => way.to);
  late.forEach((node, index) => has.set(node, answered + WAY / 2 + index * 200));
  for (const one of counts) one.at = place(one.at);
  const micros = (at) => {
    const next = places.findIndex((other) => other > at);
    if (next < 1) return next ? end : 0;
    const part = (at - places[next - 1]) / (places[next] - places[next - 1]);
    return Math.min(end, Math.max(0, clock[next - 1] + part * (clock[next] - clock[next - 1])));
  };
  const { coordinator, needed } = receipt;
  return {
    first,
    coordinator,
    needed,
    ways,
    has,
    counts,
    replied: place(end),
    answered,
    end,
    micros,
    length: Math.max(answered, ...has.values()) + REST,
  };
}
