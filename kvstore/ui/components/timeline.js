// Selects a point in time with a text field, a slider or step buttons. The selection is a revision, or null for the
// open end: now, or the beginning of history.

import { html, nothing } from "../lit-html.js";
import { range } from "../lib/api.js";
import { count, milliseconds, moment, parseMoment } from "../lib/format.js";
import { readChanges } from "../lib/history.js";
import { attempt, update } from "../lib/screen.js";

const STEPS = 1000;
const DEBOUNCE_MS = 150;
const HOUR = 3_600_000;
const SPANS = [
  [HOUR / 4, "Last 15 minutes"],
  [HOUR, "Last hour"],
  [24 * HOUR, "Last day"],
  [168 * HOUR, "Last week"],
  [720 * HOUR, "Last 30 days"],
  [8766 * HOUR, "Last year"],
];

let span = HOUR; // shared by all sliders, so that the same position means the same time

export class Timeline {
  /**
   * pick: called with the selected revision, or with null for the open end.
   * isStart: the open end is the beginning of history instead of now.
   */
  constructor(label, pick, isStart = false) {
    this.label = label;
    this.pick = pick;
    this.isStart = isStart;
    this.end = isStart ? 0 : STEPS;
    this.revision = null;
    this.at = null; // milliseconds since 1970; null at the open end, or if the time is unknown
    this.timer = 0;
  }

  async show(revision, signal) {
    if (revision === this.revision) return;
    this.revision = revision;
    this.at = null;
    if (revision === null) return;
    const { time } = await range("\0", "\0", { at: { revision }, limit: 1, keysOnly: true, signal });
    if (Number(time ?? 0)) this.setTime(milliseconds(time)); // revisions restored from a snapshot have no time
  }

  setTime(at) {
    this.at = at;
    const age = Date.now() - at;
    if (age > span) [span] = SPANS.find(([one]) => one > age) ?? SPANS.at(-1);
  }

  /** ranges: the keys whose changes the arrow buttons step through. */
  view(ranges) {
    const { at, end, isStart, label, revision } = this;
    const name = isStart ? "Beginning" : "Now";
    const field = isStart ? "time-from" : "time-to";
    const position = at === null ? end : Math.max(0, Math.round(STEPS * (1 - (Date.now() - at) / span)));
    const isOpen = revision === null;
    return html`<div class="timeline" role="group" aria-label=${label}>
      <label for=${field}>${label}</label>
      <input
        id=${field}
        class="time"
        autocomplete="off"
        title="Local time, such as ${moment(Date.now())}"
        placeholder="YYYY-MM-DD hh:mm:ss"
        .value=${at === null ? "" : moment(at)}
        @change=${({ target }) => attempt(() => this.enter(target))}
      />
      <div class="slider">
        <button title="Previous change" ?disabled=${isOpen && isStart} @click=${() => this.back(ranges)}>◀</button>
        <input
          type="range"
          min="0"
          max=${STEPS}
          .value=${String(position)}
          aria-label=${label}
          aria-valuetext=${at === null ? name : moment(at)}
          @input=${({ target }) => this.move(Number(target.value))}
        />
        <button title="Next change" ?disabled=${isOpen && !isStart} @click=${() => this.forward(ranges)}>▶</button>
      </div>
      <output>${isOpen ? (isStart ? "oldest revision" : "latest revision") : `revision ${count(revision)}`}</output>
      <button ?disabled=${isOpen} @click=${() => this.pick(null)}>${name}</button>
      ${isStart ? nothing : spanSelect()}
    </div>`;
  }

  async enter(field) {
    const typed = field.value.trim();
    if (!typed) return this.select(null);
    const at = Math.min(parseMoment(typed), Date.now());
    await this.select(at);
    this.setTime(at);
    field.value = moment(at);
  }

  move(position) {
    clearTimeout(this.timer);
    const at = position === this.end ? null : Date.now() - span * (1 - position / STEPS);
    this.at = at;
    update();
    this.timer = setTimeout(() => attempt(() => this.select(at)), DEBOUNCE_MS);
  }

  /** Select the revision that was current at a time. The controls keep showing that time, not the revision's own. */
  async select(at) {
    if (at === null) return this.pick(null);
    const time = `${Math.round(at)}000000`;
    ({ revision: this.revision } = await range("\0", "\0", { at: { time }, limit: 1, keysOnly: true }));
    return this.pick(this.revision);
  }

  /** Go to just before the newest visible change. */
  back(ranges) {
    return attempt(async () => {
      const found = await firstChange(ranges, { backwards: true, to_revision: this.revision ?? 0 });
      if (found) this.pick(String(found - 1n));
    });
  }

  forward(ranges) {
    return attempt(async () => {
      const found = await firstChange(ranges, { from_revision: String(BigInt(this.revision ?? 0) + 1n) });
      if (found) this.pick(String(found));
      else if (!this.isStart) this.pick(null);
    });
  }
}

function spanSelect() {
  return html`<select aria-label="Slider range" @change=${({ target }) => ((span = Number(target.value)), update())}>
    ${SPANS.map(([one, text]) => html`<option value=${one} .selected=${one === span}>${text}</option>`)}
  </select>`;
}

/** Return the revision of the first change that the request finds, if there is one. */
async function firstChange(ranges, request) {
  const { changes } = await readChanges(ranges, { ...request, limit: 1 });
  return changes.length ? BigInt(changes[0].event.kv.mod_revision) : undefined;
}
