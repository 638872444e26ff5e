// A list of tasks or of workflow runs with its filters, which are the parameters of the URL.
// A list refreshes itself, unless it is a search. Once a queue is named, "Retry all" also appears for its astray runs
// and for the dead letters of one key.

import { html, nothing } from "../lit-html.js";
import { call } from "../lib/api.js";
import { fromUtf8, utf8 } from "../lib/bytes.js";
import { kvctl, quoted, record } from "../lib/commands.js";
import { moment, parseMoment, shown } from "../lib/format.js";
import { mayChangeQueue, mayChangeSomeQueue } from "../lib/permissions.js";
import { pressed } from "../lib/presses.js";
import { groupOf } from "../lib/reserved.js";
import { address, attempt, isResting, restUntil, update } from "../lib/screen.js";
import { FAILED_PRECONDITION, isMessage, Listing, NOT_FOUND, PERMISSION_DENIED, unless } from "../lib/tasks.js";
import { BulkAction, CANCELLATION, DELETION } from "./bulk-action.js";
import { retryAllButton } from "./queues.js";
import { STATES, taskTable } from "./task-parts.js";
import { asOf, empty, loading, readOnly, showMore, tabs } from "./widgets.js";

const PAGE = 50;
const REQUESTS = 10; // for one page of the list; each scans up to 20,000 tasks
const INVALID_ARGUMENT = 3;
const FILTERS = ["queue", "state", "name", "parent", "since", "until", "text", "key", "astray"];
const UNITS = { s: 1e3, m: 6e4, min: 6e4, h: 36e5, d: 864e5 };

export class TaskList {
  listing = null;
  queues = [];
  names = [];
  exact = null; // the task whose ID is the search text
  reading = new AbortController(); // of a search or "Show more"
  isEdited = false; // the form has text that the list does not apply yet
  readAt = 0;
  dueAt = 0; // when to refresh the list; Infinity after a search or "Show more", which would cost too much

  /** view: "tasks" or "runs". query: the URL parameters, as bytes. */
  constructor(view, query, signal) {
    const filters = Object.fromEntries(FILTERS.map((name) => [name, fromUtf8(query[name] ?? "")]));
    Object.assign(this, { name: view, filters, signal, group: groupOf(filters.queue) });
    const options = this.options();
    const finished = filters.until ? ["--finished-before=now"] : [];
    const selection = options.length ? options : ["--all"];
    const bulk = (action, command) => new BulkAction(action, this.request(), command, this.reload, signal);
    const isFinished = ["DONE", "FAILED", "CANCELLED"].includes(filters.state);
    this.actions = [
      !isFinished && bulk(CANCELLATION, kvctl(["task", "cancel", ...selection])),
      (isFinished || !filters.state) && bulk(DELETION, kvctl(["task", "delete", ...selection, ...finished])),
    ].filter(Boolean);
    record(kvctl(["task", "list", "-w", "table", ...(this.group === null ? [] : ["--order=id"]), ...options]));
    const listNames = async () => ({ names: this.names = [] } = await call("tasks/names", {}, signal));
    listNames().catch(() => {}); // the names are only suggestions, and the list reports the same errors
  }

  /** Return the filters as options of kvctl. */
  options() {
    const { state, since, until, key, astray, ...others } = this.filters;
    const [from, to] = [since, until].map((at) => (Number(at) ? new Date(Number(at)).toISOString() : ""));
    const given = Object.entries({ ...others, "task-key": key, state: STATES[state]?.[0], since: from, until: to });
    const options = given.flatMap(([name, value]) => (value ? [quoted(utf8(`--${name}=${value}`))] : []));
    if (astray) options.push("--astray");
    return this.name === "runs" ? ["--workflows", ...options] : options;
  }

  mayChange() {
    const { queue } = this.filters;
    return queue ? mayChangeQueue(utf8(queue)) : mayChangeSomeQueue();
  }

  request() {
    const { state, since, until, astray, ...others } = this.filters;
    const times = { since_ms: since || 0, until_ms: until || 0 };
    const request = { ...others, ...times, state: state || 0, only_workflows: this.name === "runs" };
    if (astray) request.only_astray = true;
    return request;
  }

  newListing() {
    return new Listing(this.request(), ({ task }) => this.group !== null || !isMessage(task));
  }

  reload = () => ((this.dueAt = 0), this.read());

  read = async () => {
    if (Date.now() >= this.dueAt) await this.readTasks();
    this.queues = (await call("tasks/queues", { with_finished: true }, this.signal)).queues ?? [];
  };

  async readTasks() {
    const [{ signal }, { text, key }, listing, began] = [this, this.filters, this.newListing(), Date.now()];
    if (text) {
      const missing = unless([NOT_FOUND, PERMISSION_DENIED, INVALID_ARGUMENT, FAILED_PRECONDITION], {});
      this.exact = (await call("tasks/get", { id: text }, signal).catch(missing)).status ?? null;
    }
    if (text || key) {
      this.readAt = began;
      attempt(() => this.extend(listing)); // the poll does not wait for it, because a long search is no hung member
      return;
    }
    await listing.fill(PAGE, REQUESTS, signal);
    if (this.dueAt === Infinity) return; // the user has pressed "Show more" meanwhile
    const isScan = listing.refusal || (listing.more && listing.tasks.length < PAGE);
    Object.assign(this, {
      listing,
      readAt: began,
      dueAt: isScan ? Infinity : restUntil(began),
    });
  }

  async extend(listing) {
    this.reading.abort();
    const { signal } = (this.reading = new AbortController());
    Object.assign(this, { listing, dueAt: Infinity, isReading: true });
    try {
      await listing.fill(listing.tasks.length + PAGE, REQUESTS, AbortSignal.any([signal, this.signal]), update);
    } finally {
      if (!signal.aborted) this.isReading = false;
    }
  }

  link(changes) {
    const given = Object.entries({ ...this.filters, ...changes }).map(([name, value]) => [name, utf8(value)]);
    return address(this.name, Object.fromEntries(given));
  }

  view() {
    const { group, filters } = this;
    const noun = group !== null ? "message" : this.name === "runs" ? "run" : "task";
    const label = (state) => (state === "DELAYED" && group === null ? "delayed or suspended" : STATES[state]?.[0]);
    const isCurrent = (state) => state === filters.state && !filters.astray;
    const tab = (state) => [label(state) ?? "all", this.link({ state, astray: "" }), isCurrent(state)];
    const stateTabs = ["", ...Object.keys(STATES)].map(tab);
    if (noun === "run") stateTabs.push(["astray", this.link({ state: "", astray: "1" }), Boolean(filters.astray)]);
    const heading = noun === "run" ? "Workflow runs" : "Tasks";
    return html`
      <div class="bar section">
        <h1>${group === null ? heading : html`Messages of consumer group <bdi>${shown(utf8(group))}</bdi>`}</h1>
        ${tabs("State", stateTabs)}
      </div>
      ${this.form()} ${this.listing ? this.results(noun) : loading()}
    `;
  }

  form() {
    const { filters, group } = this;
    const field = (name, label, hint, value = filters[name], options = []) =>
      html`<label>
        ${label}
        <input
          name=${name}
          type=${name === "text" ? "search" : "text"}
          list="${name}-list"
          autocomplete="off"
          placeholder=${hint}
          value=${value}
        />
        <datalist id="${name}-list">${options.map((one) => html`<option value=${one}></option>`)}</datalist>
      </label>`;
    const time = (name, label, hint) =>
      field(name, label, hint, Number(filters[name]) ? moment(Number(filters[name])) : "");
    const queues = this.queues.map(({ name }) => name).filter((name) => groupOf(name) === null);
    const onInput = ({ currentTarget: form }) => {
      this.isEdited = [...form.querySelectorAll("input")].some((one) => one.value !== one.defaultValue);
      update();
    };
    const onReset = () => ((this.isEdited = false), update());
    const clear = html`<a
      class="button"
      href=${address(this.name)}
      @click=${({ target }) => target.closest("form").reset()}
      >Clear</a
    >`;
    return html`<form
      class="filters"
      @submit=${pressed((form) => this.apply(form))}
      @input=${onInput}
      @reset=${onReset}
    >
      ${field("text", group === null ? "ID or argument" : "ID or key", "such as 1042")}
      ${
        group === null
          ? [
              field("name", "Name", "any", filters.name, this.names),
              field("queue", "Queue", "any", filters.queue, queues),
              field("key", "Key", "any"),
              field("parent", "Parent run", "its ID"),
              time("since", "Submitted from", "2h, or a time"),
              time("until", "Submitted before", "now"),
            ]
          : nothing
      }
      <button class="primary">Search</button>
      ${group === null && (this.isEdited || Object.values(filters).some(Boolean)) ? clear : nothing}
    </form>`;
  }

  apply(form) {
    const typed = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()]));
    if (typed.key) typed.key = form.elements.key.value; // spaces are a part of a key
    for (const name of ["since", "until"].filter((one) => typed[one])) {
      const [, number, unit] = /^(\d+) ?(s|m|min|h|d)$/.exec(typed[name]) ?? [];
      const at = unit ? Date.now() - number * UNITS[unit] : parseMoment(typed[name]);
      typed[name] = String(Math.max(1, Math.floor(at / 1000) * 1000));
    }
    if (location.hash !== this.link(typed)) return (location.hash = this.link(typed));
    form.reset();
    return this.reload();
  }

  /** As in kvctl, only the key and "astray" narrow a queue's dead letters, so other filters hide the button. */
  retryButton() {
    const { queue, state, key, astray, ...others } = this.filters;
    const isNarrowed = astray || (key && state === "FAILED" && this.name === "tasks");
    if (!queue || !isNarrowed || Object.values(others).some(Boolean) || !this.listing.tasks.length) return nothing;
    return retryAllButton(queue, this.reload, { key, only_astray: Boolean(astray) });
  }

  buttons(noun) {
    const active = this.actions.find(({ progress }) => progress);
    if (active) return active.view();
    if (this.isEdited) return html`<span class="warning">Press Search to apply the filters.</span>`;
    if (!this.mayChange()) return readOnly(`these ${noun}s`);
    const hasActions = this.group === null && !this.listing.refusal;
    return [this.retryButton(), hasActions ? this.actions.map((action) => action.view()) : nothing];
  }

  results(noun) {
    const { exact, filters, isReading, listing, queues } = this;
    const { tasks, more, refusal } = listing;
    const heading = noun[0].toUpperCase() + noun.slice(1);
    const others = tasks.filter(({ task }) => task.id !== exact?.task.id);
    const isById = refusal || (this.group !== null && filters.state !== "FAILED");
    const refresh = asOf(this.readAt, this.reload);
    const hint = filters.text ? " The search looks for words in IDs and in the JSON of arguments." : "";
    return html`
      ${refusal ? html`<p class="warning">These ${noun}s are in the order of their IDs, and the time filters do not apply: ${refusal}</p>` : nothing}
      ${
        exact
          ? html`<h3>With this ID</h3>
              ${taskTable([exact], queues)}`
          : nothing
      }
      <div class="bar results">
        <span class="note grow"
          >${isById ? "By ID." : "Newest first."}
          ${isResting(this.readAt, this.dueAt) && !isReading ? refresh : nothing}</span
        >
        ${this.buttons(noun)}
      </div>
      ${others.length ? taskTable(others, queues, heading) : nothing}
      ${
        isReading
          ? html`<p class="note">Searching …</p>`
          : more
            ? showMore(() => this.extend(listing), others.length < PAGE ? `Not all ${noun}s have been searched.` : "")
            : others.length || exact
              ? nothing
              : empty(`No matching ${noun}s.${hint}`)
      }
    `;
  }
}
