// Fetch the run's state, timeline and history, and keep the page up to date.

import { loadLibrary, redrawCharts, setRun, showCharts } from "./charts.js";
import { byId } from "./dom.js";
import { showLearners } from "./learners.js";
import { setMarks, setPauses } from "./marks.js";
import { hasEnded, showOverview } from "./overview.js";
import { showSites } from "./sites.js";
import { showTimeline } from "./timeline.js";

const STATE_TIMEOUT_MS = 10_000; // well above the server's long poll
const DOWNLOAD_TIMEOUT_MS = 60_000;
const RETRY_MS = 1000;
const HIDDEN_MS = 5000; // a background tab stays current too, since `isles up` stops serving when its run ends
const PAGE = Math.random().toString(36).slice(2); // `isles up` serves until each page has shown the end of its run

let state = {};

async function get(path, timeout, cache) {
  const response = await fetch(path, { cache, signal: AbortSignal.timeout(timeout) });
  if (response.status === 401) location.reload(); // the token has changed, so show the sign-in page
  if (!response.ok) throw new Error(`${path}: HTTP ${response.status}`);
  return response.json();
}

/** Wait for some time, or until the tab is shown or hidden. */
function pause(milliseconds) {
  return new Promise((resolve) => {
    const signal = AbortSignal.timeout(milliseconds);
    signal.addEventListener("abort", resolve);
    document.addEventListener("visibilitychange", resolve, { signal });
  });
}

/** Return a function that downloads and shows a document whenever its argument changes, one download at a time. */
function loader(path, show) {
  let loaded, wanted, running;
  async function download() {
    while (loaded !== wanted) {
      const version = wanted;
      show(await get(path, DOWNLOAD_TIMEOUT_MS, "no-cache"));
      loaded = version;
    }
  }
  return (version) => {
    wanted = version;
    running ??= download().catch(console.warn).finally(() => (running = null)); // the next state retries it
    return running;
  };
}

const loadTimeline = loader("api/events", (events) => {
  setMarks(events);
  showTimeline(events);
  showLearners(state);
  redrawCharts();
});
const loadHistory = loader("api/history", (history) => {
  setPauses(history.pauses);
  showCharts(history);
});

/** Show all but the overview. Return a promise of its downloads. */
function showDetails() {
  byId("timeline").hidden = !state.run && !state.last_event; // a script may crash before it starts the run
  const timeline = loadTimeline(`${state.store} ${state.last_event}`);
  if (!state.run) return timeline;
  setRun(state);
  showSites(state);
  showLearners(state);
  loadLibrary();
  // The curves of a run that is hours old move by less than a pixel in 30 s.
  const seconds = state.unix - (state.started_unix ?? state.unix) > 4 * 3600 ? 30 : 2;
  const period = state.is_live ? Math.floor(performance.now() / 1000 / seconds) : state.unix;
  return Promise.all([timeline, loadHistory(`${state.store} ${state.health.verdict} ${state.not_finite} ${period}`)]);
}

function showDisconnected() {
  if (state.health && hasEnded(state)) return; // `isles up` stops serving then
  const summary = "The dashboard server does not answer; the run may be unaffected. This page keeps trying. Check your "
    + "connection, or run `isles dashboard` and open its link.";
  showOverview({ ...state, is_live: false, health: { verdict: "disconnected", summary, findings: [] } });
}

async function follow() {
  for (let after = ""; ; ) {
    try {
      state = await get(`api/state?page=${PAGE}&after=${after}`, STATE_TIMEOUT_MS, "no-store");
      after = state.revision;
      showOverview(state);
      const details = showDetails();
      if (hasEnded(state) && !state.is_live) await details; // the next request says that all is shown
      else if (document.hidden) await pause(HIDDEN_MS);
    } catch (error) {
      console.warn(error);
      after = "";
      showDisconnected();
      await pause(RETRY_MS);
    }
  }
}

function setUpTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)");
  const systemTheme = () => (system.matches ? "dark" : "light");
  const root = document.documentElement;
  const apply = () => {
    root.dataset.theme = localStorage.getItem("isles-theme") || systemTheme();
    byId("theme").textContent = root.dataset.theme === "dark" ? "Light" : "Dark";
    redrawCharts();
  };
  byId("theme").addEventListener("click", () => {
    const other = root.dataset.theme === "dark" ? "light" : "dark";
    localStorage.setItem("isles-theme", other === systemTheme() ? "" : other);
    apply();
  });
  system.addEventListener("change", apply);
  apply();
}

follow();
setUpTheme();
