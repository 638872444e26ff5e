// A slider over time. It stands at a revision, or at its end (null), which is now or the beginning.

import { html, nothing } from "./lit-html.js";
import { prefixed, range, stream } from "./api.js";
import { attempt, update } from "./screen.js";
import { count, milliseconds, moment } from "./format.js";

const STEPS = 1000;
const SETTLE = 150; // milliseconds without a movement until it is looked up
const HOUR = 3_600_000;
const SPANS = [
  [HOUR / 4, "last 15 minutes"],
  [HOUR, "last hour"],
  [24 * HOUR, "last day"],
  [168 * HOUR, "last week"],
  [720 * HOUR, "last 30 days"],
  [8766 * HOUR, "last year"],
];

let span = HOUR; // of all sliders, so that the same place means the same time

export class Timeline {
  /**
   * pick: called with the revision that the person wants, or null for the end of the slider.
   * isStart: its end is the beginning of the history.
   */
  constructor(label, pick, isStart = false) {
    this.label = label;
    this.pick = pick;
    this.end = isStart ? 0 : STEPS;
    this.revision = null;
    this.at = null; // milliseconds since 1970; null: at the end, or nobody knows
    this.timer = 0;
  }

  async show(revision, signal) {
    if (revision === this.revision) return;
    this.revision = revision;
    this.at = null;
    if (revision === null) return;
    const { time } = await range("\0", "\0", { at: { revision }, limit: 1, keysOnly: true, signal });
    if (!Number(time ?? 0)) return; // of a cluster that was made from a snapshot
    this.at = milliseconds(time);
    const age = Date.now() - this.at;
    if (age > span) [span] = SPANS.find(([one]) => one > age) ?? SPANS.at(-1);
  }

  /** prefix: whose changes the two arrows step through. */
  template(prefix) {
    const { at, end, label, revision } = this;
    const name = end ? "now" : "the beginning";
    const place = at === null ? end : Math.max(0, Math.round(STEPS * (1 - (Date.now() - at) / span)));
    return html`<div class="timeline" role="group" aria-label=${label}>
      <button ?disabled=${revision === null} @click=${() => this.pick(null)}>${end ? "Now" : "Beginning"}</button>
      <button title="Before the last change" ?disabled=${revision === null && !end} @click=${() => this.back(prefix)}>
        ◀
      </button>
      <input
        type="range"
        min="0"
        max=${STEPS}
        .value=${String(place)}
        aria-label=${label}
        aria-valuetext=${at === null ? name : moment(at)}
        @input=${({ target }) => this.move(Number(target.value))}
      />
      <button title="The next change" ?disabled=${revision === null && Boolean(end)} @click=${() => this.on(prefix)}>
        ▶
      </button>
      <select aria-label="How far back" @change=${({ target }) => ((span = Number(target.value)), update())}>
        ${SPANS.map(([one, text]) => html`<option value=${one} ?selected=${one === span}>${text}</option>`)}
      </select>
      <output>
        ${at !== null ? moment(at) : revision === null ? name : nothing}
        ${revision === null ? nothing : html`<small>revision ${count(revision)}</small>`}
      </output>
    </div>`;
  }

  move(place) {
    clearTimeout(this.timer);
    this.at = place === this.end ? null : Date.now() - span * (1 - place / STEPS);
    update();
    this.timer = setTimeout(() => attempt(() => this.settle()), SETTLE);
  }

  async settle() {
    if (this.at === null) return this.pick(null);
    const time = `${Math.round(this.at)}000000`;
    const { revision } = await range("\0", "\0", { at: { time }, limit: 1, keysOnly: true });
    this.revision = undefined; // it may be the same again, at a time without changes: then its own time is shown
    return this.pick(revision);
  }

  /** To before the newest change that can be seen. */
  back(prefix) {
    return attempt(async () => {
      const found = await change(prefix, { backwards: true, to_revision: this.revision ?? 0 });
      if (found) this.pick(String(found - 1n));
    });
  }

  on(prefix) {
    return attempt(async () => {
      const found = await change(prefix, { from_revision: String(BigInt(this.revision ?? 0) + 1n) });
      if (found) this.pick(String(found));
      else if (this.end) this.pick(null);
    });
  }
}

/** The revision of the first change that the request finds, if there is one. */
async function change(prefix, request) {
  for await (const { changes = [] } of stream("history/read", { ...prefixed(prefix), ...request, limit: 1 })) {
    if (changes.length) return BigInt(changes[0].event.kv.mod_revision);
  }
  return undefined;
}
