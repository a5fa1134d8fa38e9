// Explore: turn N, R and W, send a real request, and watch what it did.

import { ask, explain, live, path } from "./api.js";
import { Copies, labelOf, textOf, valuesOf } from "./copies.js";
import { change, html, list, say } from "./dom.js";
import { YOU, film } from "./film.js";
import { Lanes } from "./lanes.js";
import { Player } from "./player.js";
import { Quorum } from "./quorum.js";
import { Ring } from "./ring.js";
import { scene } from "./scene.js";
import { lines } from "./shell.js";
import * as words from "./words.js";

const BUCKET = "default";
const FRUITS = ["apples", "pears", "figs", "plums", "limes", "dates", "kiwis"];

export async function explore(root) {
  const page = new Explore(root);
  await page.try(() => page.begin());
  return () => page.end();
}

class Explore {
  constructor(root) {
    this.copies = new Copies(BUCKET, "cart");
    this.cluster = { names: [], silent: [], cut: {}, owners: [], via: null };
    this.mayCut = false;
    this.player = new Player(() => this.draw());
    const does = (deed) => () => this.try(deed);

    this.ring = new Ring((name) => this.askVia(name));
    this.lanes = new Lanes(this.player);
    this.title = html("h2");
    this.why = html("div");
    this.next = html("button", {
      type: "button",
      class: "next",
      hidden: true,
      click: does(() => this.step.call(this)),
    });
    this.told = html("div", { class: "told" }, html("div", { role: "status" }, this.title, this.why), this.next);
    this.stage = html(
      "section",
      { class: "stage", "aria-label": "The ring" },
      this.ring.element,
      this.told,
      this.lanes.element,
    );

    this.answer = html("p", { class: "answer" });
    this.because = html("p", { class: "because" });
    const field = (id, value, listeners) =>
      html("input", { id, value, autocomplete: "off", spellcheck: "false", ...listeners });
    this.keyField = field("key", this.copies.key, { change: does(() => this.chooseKey()) });
    this.valueField = field("value", FRUITS[0], { input: () => this.commands() });
    const get = html("button", { type: "button", class: "main", click: does(() => this.send(false)) }, "Get");
    const put = (event) => {
      event.preventDefault();
      this.try(() => this.send(true));
    };
    const form = html(
      "form",
      { class: "request", submit: put },
      html("label", { for: "key" }, "Key"),
      this.keyField,
      get,
      html("label", { for: "value" }, "Value"),
      this.valueField,
      html("button", { class: "main" }, "Put"),
    );
    this.nodes = html("div", { class: "nodes" });
    this.controls = html("section", { class: "controls", "aria-label": "Request" }, form, this.nodes);
    this.promises = html("dl", { class: "promises" });
    this.shell = html("div", { class: "commands" });
    root.append(
      html("section", { class: "question" }, html("h1", "Will a read see the last write?"), this.answer, this.because),
      this.controls,
      this.stage,
      html(
        "section",
        { class: "further" },
        html("div", html("h2", "What these settings promise"), this.promises),
        html("div", html("h2", "The same from a shell"), this.shell),
      ),
    );
  }

  async begin() {
    const { settings } = await explain(BUCKET, this.copies.key);
    this.quorum = new Quorum(settings.n, () => this.try(() => this.explain()));
    this.controls.prepend(this.quorum.element);
    await this.explain();
    await this.copies.look(this.cluster.owners);
    this.sizes = new ResizeObserver(() => this.lay());
    this.sizes.observe(this.stage);
    this.deaf = live.listen((news) => this.hear(news));
    this.idle();
  }

  end() {
    this.sizes?.disconnect();
    this.deaf?.();
    this.isTelling = false;
    this.player.hold();
  }

  /** Does something, and says why if it cannot be done. */
  async try(deed) {
    try {
      await deed();
    } catch (problem) {
      this.isTelling = false;
      this.conclude(words.failed(problem, []));
    }
  }

  /** What would happen to a request with these settings. */
  async explain() {
    this.commands();
    const asked = (this.asked = {});
    const known = await explain(BUCKET, this.copies.key, this.quorum.choices);
    if (asked !== this.asked) return; // somebody has turned on meanwhile
    this.consistency = known.consistency;
    this.cluster.owners = known.replicas.filter(({ role }) => role.startsWith("owner")).map(({ node }) => node);
    const { answer, look, because } = words.promise(this.quorum, known.consistency);
    say(this.answer, answer);
    change(this.answer, { class: `answer ${look}` });
    say(this.because, because);
    const says = known.sentences.filter(({ what }) => what !== "settings");
    this.promises.replaceChildren(...says.flatMap(({ what, says }) => [html("dt", what), html("dd", says)]));
    this.draw();
  }

  /** Somebody wants this now: a story that is being told ends. */
  async send(isWrite) {
    this.isTelling = false;
    this.stage.scrollIntoView({ block: "nearest", behavior: "smooth" });
    await this.request(isWrite);
  }

  /** Sends a real request, and shows what it did. */
  async request(isWrite) {
    const { copies, cluster, quorum } = this;
    const [value, before, cut] = [this.valueField.value, copies.held, Object.keys(cluster.cut)];
    const url = path(BUCKET, copies.key, { ...quorum.choices, via: cluster.via, trace: true });
    const answer = await ask(url, isWrite ? { method: "PUT", body: value } : {}).catch((problem) => ({ problem }));
    const { problem, receipt = problem.receipt } = answer;
    const values = valuesOf(answer);
    const found = textOf(values);
    let verdict;
    if (problem) {
      verdict = words.failed(problem, cut);
    } else if (isWrite) {
      copies.wrote(value, answer);
      verdict = words.stored(value, receipt, cut);
      this.offerNext(value);
    } else {
      const missed = copies.isStale(values) ? copies.last : null;
      verdict = words.read({
        count: values.length,
        found,
        missed,
        last: copies.last,
        receipt,
        cut,
        consistency: this.consistency,
        quorum,
      });
    }
    await copies.look(cluster.owners);
    if (!receipt?.trace) return this.conclude(verdict);
    this.verdict = verdict;
    const getsIt = (node) => textOf(copies.held.get(node)) === value;
    const reel = Object.assign(film(receipt, isWrite), {
      isWrite,
      value,
      found,
      before,
      getsIt,
      label: labelOf(values),
      look: verdict.look,
    });
    for (const way of reel.ways) {
      const carried = way.to === YOU ? found : textOf(before.get(way.from));
      way.look = isWrite || way.kind !== "value" || carried === copies.newest ? "new" : "old";
      way.isLost =
        way.isLate && (cut.includes(way.to) || (isWrite && cluster.owners.includes(way.to) && !getsIt(way.to)));
    }
    if (problem) reel.ways.at(-1).look = "bad";
    reel.says = words.captions(reel, copies);
    this.lanes.lay(reel, cluster.names, this.stage.clientWidth);
    await this.player.start(reel);
  }

  /** The next value, so that two puts differ without typing. */
  offerNext(value) {
    if (FRUITS.includes(value)) this.valueField.value = FRUITS[(FRUITS.indexOf(value) + 1) % FRUITS.length];
    this.commands();
  }

  /** A stale read, step by step: the settings allow it, and a node is cut off. */
  async tell() {
    const [writer, , victim] = this.cluster.owners;
    const put = (value) => ((this.valueField.value = value), this.request(true));
    const pause = (time) => new Promise((over) => setTimeout(over, time));
    const steps = [
      () => this.cutOff(null),
      () => this.turn({ n: this.quorum.most, r: 1, w: 1, strict: false }),
      () => (this.askVia(writer), put("apples")),
      () => pause(1000),
      () => this.cutOff(victim),
      () =>
        this.remark(
          `Now ${victim} is cut off`,
          "It and the others do not hear each other. You can still ask each of them.",
        ),
      () => pause(2800),
      () => put("pears"),
      () => pause(1500),
      () => (this.askVia(victim), this.request(false)),
    ];
    this.isTelling = true;
    for (const step of steps) if (this.isTelling) await step();
    this.isTelling = false;
    this.draw();
  }

  /** The same read with levels that overlap: it is not answered now. */
  async askMore() {
    await this.turn({ r: 2, w: 2, strict: true });
    await this.send(false);
  }

  /** The same read through somebody whom the others hear. */
  async askAnother() {
    this.askVia(this.cluster.owners.find((name) => !(name in this.cluster.cut)));
    await this.send(false);
  }

  /** The page of the key has its siblings side by side. */
  choose() {
    location.hash = `#key/${[BUCKET, this.copies.key].map(encodeURIComponent).join("/")}`;
  }

  async turn(levels) {
    this.quorum.set(levels);
    await this.explain();
  }

  /** Cuts a node off from the others for a while, or nobody. */
  async cutOff(node) {
    const { cut } = await ask(node ? `/ui/cut/${node}` : "/ui/cut", { method: node ? "PUT" : "DELETE" });
    this.cluster.cut = cut ?? {};
    this.draw();
  }

  askVia(name) {
    this.cluster.via = name;
    this.commands();
    this.draw();
  }

  async chooseKey() {
    this.keyField.value ||= "cart";
    this.copies = new Copies(BUCKET, this.keyField.value);
    await this.explain();
    await this.copies.look(this.cluster.owners);
    this.idle();
  }

  /** What the door tells once a second. */
  async hear({ status, cut }) {
    const names = status.nodes.map(({ node }) => node);
    const silent = status.nodes.filter(({ state }) => state !== "up").map(({ node }) => node);
    Object.assign(this.cluster, { names, silent, cut: cut ?? {} });
    this.mayCut = cut != null;
    this.lay();
    if (this.copies.differ && this.player.isOver) await this.copies.look(this.cluster.owners);
    if (this.player.isOver) this.draw();
  }

  /** Fits the drawings into the room there is. */
  lay() {
    const width = this.stage.clientWidth;
    if (!width) return; // another page is open
    this.ring.lay(this.cluster.names, width);
    if (this.player.film) this.lanes.lay(this.player.film, this.cluster.names, width);
    this.draw();
  }

  draw() {
    const { player, cluster } = this;
    if (!cluster.names.length) return;
    const nodes = scene(cluster, this.copies, player);
    const holds = [...nodes].filter(([, { value }]) => value);
    const label = holds.map(([name, { value }]) => (name === YOU ? `you hear ${value}` : `${name} holds ${value}`));
    this.ring.show(nodes, player.isOver ? [] : player.film.ways, player.at, `The nodes of the cluster. ${list(label)}`);
    this.lanes.show();
    this.choices();
    if (player.isOver) this.say(this.verdict ?? { title: "", why: [] });
    else this.say({ title: player.film.says.findLast(([from]) => from <= player.at)?.[1] ?? "", why: [] });
  }

  /** Says something between two requests. */
  remark(title, why) {
    this.verdict = { title, why: [why] };
    this.draw();
  }

  /** A verdict without a film. */
  conclude(verdict) {
    this.player.clear();
    this.verdict = verdict;
    this.say(verdict);
    this.draw();
  }

  idle() {
    this.conclude({
      title: `${list(this.cluster.owners.toSorted())} own ${this.copies.key}`,
      why: ["Put a value and see how it reaches them."],
    });
  }

  /** What happens or has happened, why, and what could be done next. */
  say({ look = "", title, why }) {
    const { cluster, player } = this;
    const offers = {
      stale: ["Ask the same with R = 2 and W = 2", this.askMore],
      bad: cluster.via in cluster.cut && ["Ask another node", this.askAnother],
      several: ["Choose one of them", this.choose],
    };
    const [offer, step] = offers[look] || [
      "Show me a stale read",
      this.mayCut && cluster.owners.length > 2 && this.tell,
    ];
    this.step = step;
    say(this.next, offer);
    this.offer(player.isOver && !this.isTelling && step);
    change(this.told, { class: `told ${look}` });
    say(this.title, title);
    if (this.why.textContent !== why.join("")) this.why.replaceChildren(...why.map((text) => html("p", text)));
  }

  /** Shows or hides the next step. Whoever came to it by keyboard finds it again. */
  offer(isThere) {
    this.hadFocus ||= document.activeElement === this.next;
    change(this.next, { hidden: !isThere });
    if (!isThere || !this.hadFocus) return;
    if (document.activeElement === document.body) this.next.focus({ preventScroll: true });
    this.hadFocus = false;
  }

  /** Whom to ask, and whom to cut off. */
  choices() {
    const { names, via, cut } = this.cluster;
    const state = JSON.stringify([names, via, Object.keys(cut), this.mayCut]);
    if (state === this.chosen) return;
    this.chosen = state;
    const choice = (name, isChosen, click) =>
      html("button", { type: "button", "aria-pressed": String(isChosen), click }, name ?? "any");
    const group = (id, label, buttons) => [
      html("span", { id }, label),
      html("div", { role: "group", "aria-labelledby": id }, buttons),
    ];
    const asked = [null, ...names].map((name) => choice(name, via === name, () => this.askVia(name)));
    const cuts = names.map((name) =>
      choice(name, name in cut, () => this.try(() => this.cutOff(name in cut ? null : name))),
    );
    this.nodes.replaceChildren(...group("ask", "Ask", asked), ...(this.mayCut ? group("cut", "Cut off", cuts) : []));
  }

  commands() {
    const choices = { ...this.quorum.choices, via: this.cluster.via };
    this.shell.replaceChildren(...lines(BUCKET, this.keyField.value, this.valueField.value, choices));
  }
}
