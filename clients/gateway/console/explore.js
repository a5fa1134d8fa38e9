// The Explore page: sends real requests with adjustable N, R and W, and animates their traces.

import { CLIENT, buildAnimation } from "./animation.js";
import { explain, fetchJson, keyUrl, statusFeed } from "./api.js";
import { commandRows } from "./commands.js";
import { datacenterNames, nodeLabels } from "./datacenters.js";
import { html, setAttributes, setChildren, setText } from "./dom.js";
import { capitalize, formatList } from "./format.js";
import { keyPageLink } from "./key.js";
import {
  buildCaptions,
  describeFailure,
  describeGuarantee,
  describeRead,
  describeWrite,
} from "./narration.js";
import { Player } from "./player.js";
import { QuorumControl } from "./quorum.js";
import { ReplicaTracker, valuesLabel, valuesText } from "./replicas.js";
import { RingDiagram } from "./ring.js";
import { ringState } from "./ring-state.js";
import { Timeline } from "./timeline.js";
import { vectorClockTable } from "./vector-clock.js";

const BUCKET = "default";
const DEFAULT_KEY = "cart";
const SAMPLE_VALUES = ["apples", "pears", "figs", "plums", "limes", "dates", "kiwis"];

export async function explorePage(root) {
  const page = new ExplorePage(root);
  await page.run(() => page.start());
  return () => page.stop();
}

class ExplorePage {
  constructor(root) {
    this.replicas = new ReplicaTracker(BUCKET, DEFAULT_KEY);
    /** `isolated` maps nodes to the remaining seconds; `via` is the node that receives requests. */
    this.cluster = { names: [], unreachable: [], isolated: {}, owners: [], via: null };
    this.labels = new Map();
    this.allowsFaults = false;
    this.player = new Player(() => this.render());
    const handler = (action) => () => this.run(action);

    this.ring = new RingDiagram((name) => this.selectNode(name));
    this.timeline = new Timeline(this.player);
    this.resultTitle = html("h2");
    this.resultDetails = html("div");
    this.suggestionButton = html("button", {
      type: "button",
      class: "secondary",
      hidden: true,
      click: handler(() => this.suggestion.action()),
    });
    this.resultPanel = html(
      "div",
      { class: "result" },
      html("div", { role: "status" }, this.resultTitle, this.resultDetails),
      this.suggestionButton,
    );
    this.diagram = html(
      "section",
      { class: "diagram", "aria-label": "Ring" },
      this.ring.element,
      this.resultPanel,
      this.timeline.element,
    );

    const textInput = (id, value, listeners) =>
      html("input", { id, value, autocomplete: "off", spellcheck: "false", ...listeners });
    this.keyInput = textInput("key", DEFAULT_KEY, { change: handler(() => this.changeKey()) });
    this.valueInput = textInput("value", SAMPLE_VALUES[0], { input: () => this.renderCommands() });
    const submit = (event) => {
      event.preventDefault();
      this.run(() => this.submit(true));
    };
    const form = html(
      "form",
      { class: "request-form", submit },
      html("label", { for: "key" }, "Key"),
      this.keyInput,
      html(
        "button",
        { type: "button", class: "primary", click: handler(() => this.submit(false)) },
        "Get",
      ),
      html("label", { for: "value" }, "Value"),
      this.valueInput,
      html("button", { class: "primary" }, "Put"),
    );
    this.nodeButtons = html("div", { class: "node-buttons" });
    this.clock = html("div", { class: "last-clock" });
    this.controls = html(
      "section",
      { class: "controls", "aria-label": "Request" },
      form,
      this.nodeButtons,
      this.clock,
    );

    this.answer = html("p", { class: "answer" });
    this.reason = html("p", { class: "reason" });
    this.guarantees = html("dl", { class: "properties" });
    this.commands = html("div", { class: "commands" });
    root.append(
      html(
        "section",
        { class: "question" },
        html("h1", "Will a read see the latest write?"),
        this.answer,
        this.reason,
      ),
      this.controls,
      this.diagram,
      html(
        "section",
        { class: "reference" },
        html("div", html("h2", "Guarantees of these settings"), this.guarantees),
        html("div", html("h2", "Equivalent commands"), this.commands),
      ),
    );
  }

  async start() {
    const { settings } = await explain(BUCKET, this.replicas.key, { cached: true });
    const onChange = () => this.run(() => this.loadGuarantees());
    this.quorum = await QuorumControl.create(settings.n, onChange);
    this.controls.prepend(this.quorum.element);
    await this.loadGuarantees();
    await this.replicas.refresh(this.cluster.owners);
    this.resizeObserver = new ResizeObserver(() => this.layout());
    this.resizeObserver.observe(this.diagram);
    this.unsubscribe = statusFeed.subscribe((event) => this.onStatus(event));
    this.showIntroduction();
  }

  stop() {
    this.resizeObserver?.disconnect();
    this.unsubscribe?.();
    this.isDemoRunning = false;
    this.player.pause();
  }

  /** Runs an action and displays the error if it fails. */
  async run(action) {
    try {
      await action();
    } catch (problem) {
      this.isDemoRunning = false;
      this.showResult(describeFailure(problem));
    }
  }

  /**
   * Fetches and displays the owners and the guarantees for the current key and settings. The
   * latencies follow, because the nodes may have to measure them first.
   */
  async loadGuarantees(cached = true) {
    this.renderCommands();
    const options = { ...this.quorum.options, cached };
    const pending = (this.pendingExplain = explain(BUCKET, this.replicas.key, options));
    const { consistency, replicas, summary } = await pending;
    if (pending !== this.pendingExplain) return; // The settings have changed again.
    this.consistency = consistency;
    this.cluster.owners = replicas
      .filter(({ role }) => role.startsWith("owner"))
      .map(({ node }) => node);
    const { answer, severity, reason } = describeGuarantee(this.quorum, consistency);
    setText(this.answer, answer);
    setAttributes(this.answer, { class: `answer ${severity}` });
    setText(this.reason, reason);
    const lines = summary.filter(({ label }) => label !== "settings");
    setChildren(
      this.guarantees,
      lines.flatMap(({ label, text }) => [html("dt", capitalize(label)), html("dd", text)]),
    );
    this.render();
    if (cached) this.loadGuarantees(false).catch(() => {}); // The page remains valid without them.
  }

  /** Sends a request on behalf of the user, which cancels a running demo. */
  async submit(isWrite) {
    this.isDemoRunning = false;
    this.diagram.scrollIntoView({ block: "nearest", behavior: "smooth" });
    await this.sendRequest(isWrite);
  }

  /** Sends a traced request and plays its animation. */
  async sendRequest(isWrite) {
    const { replicas, cluster, quorum, consistency } = this;
    const value = this.valueInput.value;
    const valuesBefore = replicas.values;
    const isolated = Object.keys(cluster.isolated);
    const { unreachable } = cluster;
    const options = isWrite ? quorum.options : quorum.readOptions;
    const url = keyUrl(BUCKET, replicas.key, { ...options, via: cluster.via, trace: true });
    const response = await fetchJson(url, isWrite ? { method: "PUT", body: value } : {}).catch(
      (problem) => ({ problem, receipt: problem.receipt }),
    );
    const { problem, receipt, values } = response;

    let result;
    if (problem) {
      result = describeFailure(problem, isolated);
    } else if (isWrite) {
      replicas.recordWrite(value, response);
      result = describeWrite(value, receipt, { isolated, unreachable });
      this.advanceSampleValue(value);
    } else {
      result = describeRead(response, { replicas, isolated, consistency, quorum });
    }
    await replicas.refresh(cluster.owners);
    this.renderClock(isWrite ? null : vectorClockTable(response));
    if (!receipt?.trace) return this.showResult(result);

    this.result = result;
    const animation = Object.assign(buildAnimation(receipt, isWrite), {
      outcome: result.outcome,
      writtenValue: value,
      readText: valuesText(values),
      readLabel: valuesLabel(values),
      valuesBefore,
      receivesWrite: (node) => valuesText(replicas.values.get(node)) === value,
    });
    for (const message of animation.messages) {
      const { from, to, kind, isUnanswered } = message;
      const payload = to === CLIENT ? animation.readText : valuesText(valuesBefore.get(from));
      const isStale = !isWrite && kind === "value" && payload !== replicas.newestText;
      const missesWrite = isWrite && cluster.owners.includes(to) && !animation.receivesWrite(to);
      message.style = isStale ? "stale" : "current";
      message.isLost =
        isUnanswered && (isolated.includes(to) || unreachable.includes(to) || missesWrite);
    }
    animation.messages = animation.messages.filter(({ cause }) => !cause?.isLost);
    if (problem) animation.messages.at(-1).style = "error";
    animation.captions = buildCaptions(animation, replicas);
    this.timeline.layout(animation, this.labels, this.diagram.clientWidth);
    await this.player.start(animation);
  }

  /** Fills in the next sample value, so that consecutive writes differ. */
  advanceSampleValue(value) {
    const index = SAMPLE_VALUES.indexOf(value);
    if (index >= 0) this.valueInput.value = SAMPLE_VALUES[(index + 1) % SAMPLE_VALUES.length];
    this.renderCommands();
  }

  /** Produces a stale read: with R = W = 1, an isolated owner misses a write and is then read. */
  async runStaleReadDemo() {
    const [writer, , reader] = this.cluster.owners;
    const put = (value) => {
      this.valueInput.value = value;
      return this.sendRequest(true);
    };
    const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
    const announceIsolation = () => {
      const details = ["It cannot reach the other nodes, but clients can still reach it."];
      this.result = { title: `${reader} is now isolated`, details };
      this.render();
    };
    const steps = [
      () => this.isolate(null),
      () => this.setQuorum({ n: this.quorum.maxN, r: 1, w: 1, strict: false, bound: "none" }),
      () => this.selectNode(writer),
      () => put("apples"),
      () => sleep(1000),
      () => this.isolate(reader),
      announceIsolation,
      () => sleep(2800),
      () => put("pears"),
      () => sleep(1500),
      () => this.selectNode(reader),
      () => this.sendRequest(false),
    ];
    this.isDemoRunning = true;
    for (const step of steps) if (this.isDemoRunning) await step();
    this.isDemoRunning = false;
    this.render();
  }

  async retryWithStrictQuorum() {
    const levels = this.quorum.hasLevels ? { r: "each-quorum" } : { r: 2, w: 2 };
    await this.setQuorum({ ...levels, strict: true, bound: "none" });
    await this.submit(false);
  }

  async retryThroughConnectedOwner() {
    const { owners, isolated, unreachable } = this.cluster;
    this.selectNode(owners.find((name) => !(name in isolated) && !unreachable.includes(name)));
    await this.submit(false);
  }

  async setQuorum(settings) {
    this.quorum.set(settings);
    await this.loadGuarantees();
  }

  /** Temporarily isolates a node or a datacenter. Null reconnects it. */
  async isolate(node) {
    const { cut } = await fetchJson(node ? `/ui/cut/${node}` : "/ui/cut", {
      method: node ? "PUT" : "DELETE",
    });
    this.cluster.isolated = cut ?? {};
    this.render();
  }

  /** Selects the node that receives the requests. Null lets the gateway choose. */
  selectNode(name) {
    this.cluster.via = name;
    this.renderCommands();
    this.render();
  }

  async changeKey() {
    this.keyInput.value ||= DEFAULT_KEY;
    this.replicas = new ReplicaTracker(BUCKET, this.keyInput.value);
    this.renderClock(null);
    await this.loadGuarantees();
    await this.replicas.refresh(this.cluster.owners);
    this.showIntroduction();
  }

  async onStatus({ status, cut }) {
    const names = status.nodes.map(({ node }) => node);
    const unreachable = status.nodes.filter(({ state }) => state !== "up").map(({ node }) => node);
    const hasChanged = String(unreachable) !== String(this.cluster.unreachable);
    Object.assign(this.cluster, { names, unreachable, isolated: cut ?? {} });
    this.cluster.datacenters = datacenterNames(status);
    this.labels = nodeLabels(status);
    // Fault injection must update every node. The nodes behind a cut between datacenters are
    // unreachable, but they still receive these updates.
    const isWanCut = this.cluster.datacenters.length > 0 && Object.keys(cut ?? {}).length > 0;
    this.allowsFaults = cut != null && (!unreachable.length || isWanCut);
    this.layout();
    // The guarantees include the number of further nodes that may fail. If they cannot be fetched,
    // the next request reports the cause.
    if (hasChanged) this.loadGuarantees().catch(() => {});
    if ((hasChanged || this.replicas.hasDiverged) && this.player.isFinished) {
      await this.replicas.refresh(this.cluster.owners);
    }
    if (this.player.isFinished) this.render();
  }

  /** Fits the diagrams to the available width. */
  layout() {
    const width = this.diagram.clientWidth;
    if (!width) return; // Another page is open.
    const { animation } = this.player;
    this.ring.layout(this.labels, width);
    if (animation) this.timeline.layout(animation, this.labels, width);
    this.render();
  }

  render() {
    const { player, cluster } = this;
    if (!cluster.names.length) return;
    const { animation, position, isFinished } = player;
    const nodes = ringState(cluster, this.replicas, player);
    const values = [...nodes]
      .filter(([, { value }]) => value)
      .map(([name, { value }]) => `${name}: ${value}`);
    const description = `Cluster nodes. ${values.join(", ")}`;
    this.ring.render(nodes, isFinished ? [] : animation.messages, position, description);
    this.timeline.render();
    this.renderNodeButtons();
    if (isFinished) this.renderResult(this.result ?? {});
    else
      this.renderResult({
        title: animation.captions.findLast(({ start }) => start <= position)?.text,
      });
  }

  /** Displays a result that has no animation. */
  showResult(result) {
    this.player.clear();
    this.result = result;
    this.renderResult(result);
    this.render();
  }

  showIntroduction() {
    this.showResult({
      title: `${this.replicas.key} is stored on ${formatList(this.cluster.owners.toSorted())}`,
      details: ["Put a value to see how it is replicated."],
    });
  }

  /** Returns the next step to offer after a request with this outcome, or null. */
  suggestNextStep(outcome) {
    const { via, isolated, unreachable, owners } = this.cluster;
    if (outcome === "stale") {
      return {
        label: `Retry with strict ${this.quorum.hasLevels ? "each-quorum" : "R = 2 and W = 2"}`,
        action: () => this.retryWithStrictQuorum(),
      };
    }
    if (outcome === "error" && (via in isolated || unreachable.includes(via))) {
      return {
        label: "Retry through another node",
        action: () => this.retryThroughConnectedOwner(),
      };
    }
    if (outcome === "siblings") {
      const action = () => location.assign(keyPageLink(BUCKET, this.replicas.key));
      return { label: "Resolve the conflict", action };
    }
    if (!this.allowsFaults || owners.length < 3 || this.quorum.hasLevels) return null;
    return { label: "Demonstrate a stale read", action: () => this.runStaleReadDemo() };
  }

  renderResult({ outcome = "", title = "", details = [] }) {
    setAttributes(this.resultPanel, { class: `result ${outcome}` });
    setText(this.resultTitle, title);
    setChildren(
      this.resultDetails,
      details.map((text) => html("p", text)),
    );

    const button = this.suggestionButton;
    const isIdle = this.player.isFinished && !this.isDemoRunning;
    this.suggestion = isIdle ? this.suggestNextStep(outcome) : null;
    // Hiding the button removes the keyboard focus, which is restored when the button reappears.
    this.restoreFocus ||= document.activeElement === button;
    button.hidden = !this.suggestion;
    if (!this.suggestion) return;
    setText(button, this.suggestion.label);
    if (this.restoreFocus && document.activeElement === document.body)
      button.focus({ preventScroll: true });
    this.restoreFocus = false;
  }

  /** Displays the vector clock table of the last read, or removes it if `table` is null. */
  renderClock(table) {
    this.clock.replaceChildren(
      ...(table ? [html("h2", "Vector clock of the last read"), table] : []),
    );
  }

  /** Renders the buttons that select the node to contact and the node to isolate. */
  renderNodeButtons() {
    const { names, datacenters, via, isolated } = this.cluster;
    const state = JSON.stringify([names, via, Object.keys(isolated), this.allowsFaults]);
    if (state === this.nodeButtonsState) return;
    this.nodeButtonsState = state;
    const button = (name, isPressed, click) =>
      html("button", { type: "button", "aria-pressed": String(isPressed), click }, name ?? "any");
    const group = (id, label, buttons) => [
      html("span", { id }, label),
      html("div", { role: "group", "aria-labelledby": id }, buttons),
    ];
    const viaButtons = [null, ...names].map((name) =>
      button(name, via === name, () => this.selectNode(name)),
    );
    const toggleIsolation = (name) => this.run(() => this.isolate(name in isolated ? null : name));
    const isolateButtons = [...names, ...datacenters].map((name) =>
      button(name, name in isolated, () => toggleIsolation(name)),
    );
    this.nodeButtons.replaceChildren(
      ...group("via", "Send to", viaButtons),
      ...(this.allowsFaults ? group("isolate", "Isolate", isolateButtons) : []),
    );
  }

  renderCommands() {
    const options = { ...this.quorum.readOptions, via: this.cluster.via };
    const write = { ...this.quorum.options, via: this.cluster.via };
    this.commands.replaceChildren(
      ...commandRows(BUCKET, this.keyInput.value, this.valueInput.value, options, write),
    );
  }
}
