// What a request did, in words: a sentence for each moment of its film, and what the answer was worth.

import { YOU } from "./film.js";
import { list, ms } from "./dom.js";

const copies = (count) => (count === 1 ? "1 copy" : `${count} copies`);

/** Whether a read sees the last write, and why. */
export function promise({ n, r, w }, consistency) {
  const both = `A write is confirmed when ${copies(w)} of ${n} ${w > 1 ? "are" : "is"} stored, and a read compares ${r}.`;
  if (consistency !== "eventual")
    return { answer: "Always.", look: "good", because: `${both} They always have one in common.` };
  if (r + w <= n)
    return {
      answer: "Not always.",
      look: "stale",
      because: `${both} That may be ${r > 1 ? "others" : "another one"}.`,
    };
  return {
    answer: "Almost always.",
    look: "good",
    because: `${both} They have one in common, unless an owner is away.`,
  };
}

/** Sentences, each with the moment from which it holds. */
export function captions(film, { key, hints }) {
  const { isWrite, value, found, coordinator, needed } = film;
  const asked = film.ways.filter(
    (way) => way.from === coordinator && way.to !== YOU && ["value", "question"].includes(way.kind),
  );
  const says = [[0, isWrite ? `You ask ${film.first} to store “${value}”.` : `You ask ${film.first} for ${key}.`]];
  if (film.first !== coordinator) {
    says.push([
      Math.min(...film.ways.filter((way) => way.from === film.first).map((way) => way.start)),
      `${film.first} is no owner of ${key} and passes it on to ${coordinator}.`,
    ]);
  }
  if (asked.length) {
    const names = list(asked.map((way) => way.to).sort());
    says.push([
      Math.min(...asked.map((way) => way.start)),
      isWrite ? `${coordinator} sends “${value}” on to ${names}.` : `${coordinator} asks ${names} as well.`,
    ]);
  }
  film.counts.slice(0, needed).forEach(({ node, at }, index) => {
    const count = `That is ${index + 1} of ${needed}.`;
    const owner = hints.get(node)?.owner;
    if (isWrite)
      says.push([at, owner ? `${node} keeps it for ${owner}. ${count}` : `${node} has it on its disk. ${count}`]);
    else
      says.push([
        at,
        node === coordinator ? `${node} looks at its own copy. ${count}` : `${node} has answered. ${count}`,
      ]);
  });
  const heard = isWrite ? "“stored”" : found ? `“${found}”` : "that there is nothing";
  const time = ms(film.end / 1000);
  const isMet = film.look !== "bad";
  says.push([
    film.replied,
    isMet ? `Enough: after ${time} you hear ${heard}.` : `Too few. After ${time} you hear why.`,
  ]);
  const late = film.ways.filter((way) => way.isLate && !way.isLost);
  if (late.length)
    says.push([
      film.answered + 200,
      `${list(late.map((way) => way.to))} ${late.length > 1 ? "have" : "has"} it a moment later. You did not wait for that.`,
    ]);
  return says.sort((a, b) => a[0] - b[0]);
}

/** What a write is worth: a title, and why. */
export function stored(value, receipt, cut) {
  const has = receipt.replicas
    .filter(({ outcome }) => ["durable", "written"].includes(outcome))
    .map(({ node }) => node);
  const { coordinator } = receipt;
  const isAway = (node) => node !== coordinator && (cut.includes(node) || cut.includes(coordinator));
  const missing = receipt.replicas.filter((it) => !it.stands_in_for && isAway(it.node)).map(({ node }) => node);
  const why = [
    `${list(has)} had it on disk, and W = ${receipt.needed} ${receipt.needed > 1 ? "were" : "was"} asked for.`,
  ];
  if (missing.length)
    why.push(
      `${list(missing)} cannot hear of it now. A hint is kept, and delivered when ${missing.length > 1 ? "they are" : "it is"} back.`,
    );
  return { look: "good", title: `Stored: ${value}`, why };
}

/** What a read is worth. `missed` is the write that it should have shown and did not, `last` the last one that was made here. */
export function read({ count, found, missed, last, receipt, cut, consistency, quorum: { n, r, w } }) {
  const answered = receipt.replicas
    .filter(({ outcome }) => ["current", "behind"].includes(outcome))
    .map(({ node }) => node);
  const only =
    answered.length === 1 ? `It asked one copy, that of ${answered[0]}` : `It compared the copies of ${list(answered)}`;
  if (missed) {
    const away = answered.some((node) => cut.includes(node)) ? "is cut off and " : "";
    const sum = `R + W = ${r + missed.w}`;
    return {
      look: "stale",
      title: `Stale: you read ${found || "nothing"}, not ${missed.value}`,
      why: [
        `“${missed.value}” was stored before you asked, on ${list(missed.has)}. ${only}, which ${away}had not heard of it.`,
        r + missed.w <= n
          ? `${sum} is not more than N = ${n}, so a read and a write need not have a copy in common.`
          : "Stand-ins counted for owners that were out of reach. Strict requests do not allow that.",
      ],
    };
  }
  if (count > 1) {
    const why =
      "Whoever wrote one of them had not seen the others, so Atoll keeps them all. The next put replaces them.";
    return { look: "several", title: `You read ${count} values: ${found}`, why: [why] };
  }
  if (!found) return { look: "good", title: "There is nothing yet", why: [`${only}. Put something first.`] };
  const wrote = last?.w ?? w;
  let why = `It had to be the last value: of ${n} copies, any ${r} and any ${w} have one in common.`;
  if (r + wrote <= n)
    why = `It is the last value, but nothing guaranteed that: W was ${wrote}, and R + W = ${r + wrote} is not more than N = ${n}.`;
  else if (consistency === "eventual") why = "It is the last value. While the owners are within reach it always is.";
  return { look: "good", title: `You read ${found}`, why: [`${only}.`, why] };
}

/** Why there is no answer. */
export function failed({ title, detail = "", effect = "", receipt }, cut) {
  const why = [];
  if (detail) why.push(`${detail[0].toUpperCase()}${detail.slice(1).replace(/\.$/, "")}.`);
  if (receipt && cut.length)
    why.push(
      `${list(cut)} ${cut.length > 1 ? "are" : "is"} cut off. Atoll gives no answer rather than one that breaks its promise.`,
    );
  if (effect.startsWith("applied")) why.push(`The value is ${effect} and may still become visible.`);
  return { look: "bad", title: `No answer: ${title}`, why };
}
