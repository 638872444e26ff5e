// Reads the journal of a workflow run, and joins the entries of each operation into one row of its timeline.

import { call } from "./api.js";

/** Return a run's journal. The `known` entries are read again only if the run was replaced or has continued as new. */
export async function readJournal(id, known, signal) {
  let journal = known;
  for (;;) {
    const request = { id, after: journal.at(-1)?.number };
    const { entries = [], more, serial, offset_ms: offset = 0 } = await call("tasks/journal", request, signal);
    const isNew = serial !== known[0]?.serial || entries.some(({ kind }) => kind === "CONTINUED");
    if (known.length && isNew) return readJournal(id, [], signal);
    if (!entries.length && journal === known) return known;
    journal = journal.concat(entries.map((entry) => ({ ...entry, serial, time: entry.time_ms - offset })));
    if (more) continue;
    // A run that has continued as new deletes its obsolete entries only in its next attempt.
    const obsolete = new Set(journal.findLast(({ kind }) => kind === "CONTINUED")?.numbers);
    return journal.filter(({ number }) => !obsolete.has(number));
  }
}

/** Return the entry that asks a run to stop, unless the run has been resumed or has continued as new since. */
export function cancellationOf(journal) {
  const entry = journal.findLast(({ kind }) => ["CANCEL", "RESUME", "CONTINUED"].includes(kind));
  return entry?.kind === "CANCEL" ? entry : null;
}

/**
 * Return a row for each operation: {kind, name, first, last, start, end, due, failures}.
 * first, last: its first and newest entries. end: null while it is open. due: when its wait ends at the latest, or null.
 * failures: the RETRY entries of a step.
 * A sleep also has isLeft if its branch of the function has gone on without it, as after a cancellation.
 */
export function operationsOf(journal) {
  const rows = [];
  const open = new Map(); // by key
  const waits = new Map(); // by the name of the signal
  const sleeps = new Map(); // the newest of each branch
  for (const entry of journal) {
    const { kind, key, name = "", time, took_ms: took = 0, wait_ms: wait } = entry;
    if (key === "note") continue; // it belongs to no operation, and only replays read it
    let row = ["STEP", "RETRY", "TIMEOUT", "CHILD_END"].includes(kind) && open.get(key);
    if (!row) {
      row = { kind: kind === "RETRY" ? "STEP" : kind, name, first: entry, start: time - took, failures: [] };
      rows.push(row);
      const isNextCall = (entry.call && !entry.is_inserted) || kind === "CANCELLING";
      if (isNextCall && sleeps.has(entry.branch)) sleeps.get(entry.branch).isLeft = true;
      if (kind === "SLEEP" && name !== "asyncio") sleeps.set(entry.branch, row); // a timeout does not block its branch
    }
    const isOpen = ["RETRY", "SLEEP", "WAIT", "CHILD"].includes(kind);
    Object.assign(row, { last: entry, end: isOpen ? null : time, due: wait ? time + Number(wait) : null });
    if (isOpen) open.set(key, row);
    else if (kind !== "CHILD_END") open.delete(key); // a child that is resumed ends again
    if (kind === "RETRY") row.failures.push(entry);
    if (kind === "WAIT")
      waits
        .set(name, waits.get(name) ?? [])
        .get(name)
        .push(row);
    if (kind !== "SIGNAL") continue;
    // The journal does not say which wait has received a signal, so the signal ends each open wait for its name.
    for (const one of waits.get(name) ?? []) {
      if (one.end === null && time <= (one.due ?? time)) Object.assign(one, { last: entry, end: time });
    }
    waits.delete(name);
  }
  return rows;
}
