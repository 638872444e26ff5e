// The Runs view: the workflow runs, and the page of one run.

import { every } from "../lib/screen.js";
import { TaskList } from "../components/task-list.js";
import { TaskPage } from "../components/task-page.js";

const POLL_MS = 2000;

export const title = "Runs";

let page = null;

export async function open(query, signal) {
  page = query.id ? new TaskPage(query.id, signal) : new TaskList("runs", query, signal);
  await every(POLL_MS, signal, page.read);
}

export const view = () => page?.view();
