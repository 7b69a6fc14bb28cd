// The section about the application's data: one table each for jobs, sessions, maps, keyed actors and topics.

// The latest answer of each route, or an object with an `error`.
const surveys = {};
// The percentage from which `doctor` reports a map as nearly full.
const nearlyFull = 80;

const amount = new Intl.NumberFormat().format;
const byMember = counts => listed(Object.entries(counts).map(([member, number]) => member + " (" + amount(number) + ")"));
const fullness = ({ percent_full }) => (percent_full >= nearlyFull ? "nearly full" : "");
// `doctor` omits what is normal in a start, and what follows from another problem.
const isReported = prefix => (findings ?? []).flatMap(finding => [finding, ...finding.symptoms ?? []]).some(({ about }) => about.startsWith(prefix)) || doctorError !== "";

// A session store has five maps, and one row of its own. Such a map is listed only if it has a problem.
const sessionMap = /^(.+?)(\.(revoked|allowed|rules|cookie-key))?$/;
const isSessionMap = ({ name }) => surveys.maps.maps.some(other => other.name === name.match(sessionMap)[1] + ".revoked");

const lastRun = ({ outcome, node, started }) => outcome + " on " + node + ", " + span(now() - Date.parse(started)) + " ago";

const nextRun = ({ paused, paused_until, next_run }) => {
  if (paused) return paused_until ? "paused for " + span(Date.parse(paused_until) - now()) : "paused";
  return next_run ? "in " + span(Date.parse(next_run) - now()) : "never";
};

// `row` returns the cells of an item, followed by its problem, if any.
const dataTables = [
  {
    route: "jobs", field: "jobs", header: ["Job", "Last run", "Next run"],
    row: job => {
      const ended = job.runs.find(({ outcome }) => outcome !== "running");
      const failure = ended?.outcome === "failed" || ended?.outcome === "lost" ? ended.error ?? "the last run was lost" : "";
      const overdue = job.overdue_seconds && isReported("job_") ? "overdue by " + span(job.overdue_seconds * second) : "";
      return [job.name, job.runs.length ? lastRun(job.runs[0]) : "none", nextRun(job), joined([overdue, failure], ": ")];
    },
  },
  {
    // The node reads every session to count them.
    route: "sessions", field: "stores", interval: minute, header: ["Session store", "Sessions", "Full"],
    row: store => [store.name, amount(store.sessions), store.percent_full + " %", fullness(store)],
  },
  {
    route: "actors", field: "actors", header: ["Keyed actors", "Keys", "Without backup"],
    row: ({ name, keys, states_at_risk, lost_states, percent_maybe_lost }) => {
      const lost = joined([lost_states && count(lost_states, "state"), percent_maybe_lost && percent_maybe_lost + " % of the keys"], " and ");
      return [name, amount(keys), amount(states_at_risk), lost && "up to " + lost + " lost"];
    },
  },
  {
    route: "topics", field: "topics", header: ["Topic", "Subscribers", "Per second"],
    row: ({ name, kind, subscribers, per_second, missed }) =>
      [name ?? "other topics of " + kind, amount(subscribers), amount(per_second), byMember(missed) && "missed on " + byMember(missed)],
  },
  {
    route: "maps", field: "maps", isMinor: isSessionMap, header: ["Map", "Entries", "Full"],
    row: map => [map.name, amount(map.entries), map.percent_full + " %", joined([fullness(map), isReported("map_") && listed(map.problems)], "; ")],
  },
];

const isSurveyed = () => [...members.values()].filter(isPresent).length <= maxVersionPeers;

// Unlike `poll`, this ignores membership changes, so that it adds no load during a deploy.
const pollData = async (signal, { route, interval = 10 * second }) => {
  // Status 403 means that the application does not expose its sessions.
  const failed = error => (error.cause?.status === 403 ? {} : { error: route + ": " + error.message });
  while (!signal.aborted) {
    const answer = isSurveyed() ? await askJson("/v1/" + route, signal).catch(failed) : {};
    if (!signal.aborted) surveys[route] = answer;
    redraw();
    await sleep(interval);
  }
};

const dataRow = cells => {
  const problem = cells.pop(), name = element("th", cells.shift());
  name.scope = "row";
  const rows = [parent("tr", "", [name, ...cells.map(cell => parent("td", "", unbroken(cell)))])];
  if (problem) rows.push(parent("tr", "", [Object.assign(element("td", problem, "problem"), { colSpan: 3 })]));
  return parent("tbody", problem ? "troubled" : "", rows);
};

const drawData = () => {
  const tables = dataTables.flatMap(({ route, field, header, row, isMinor }) => {
    const items = (surveys[route]?.[field] ?? []).filter(item => !isMinor?.(item) || row(item).at(-1));
    const rows = items.map(row).sort((one, other) => !one.at(-1) - !other.at(-1));
    const omitted = rows.splice(maxLines).length;
    return rows.length ? [{ key: route, header, rows, omitted, content: JSON.stringify([rows, omitted]) }] : [];
  });
  show(byId("tables"), tables, ({ key, header, rows, omitted }) => {
    const head = parent("thead", "", [parent("tr", "", header.map(title => element("th", title)))]);
    const more = omitted ? [element("caption", omitted + " more in: memberlist " + key, "soft")] : [];
    return parent("table", key, [...more, head, ...rows.map(dataRow)]);
  });
  const missing = [...new Set(Object.values(surveys).flatMap(({ missing }) => missing ?? []))].sort(byName);
  const errors = Object.values(surveys).map(({ error }) => error);
  write(byId("gaps"), joined([missing.length && "without " + listed(missing) + ", which did not answer", ...errors], "; "));
  update(byId("data"), { hidden: !tables.length && !errors.some(Boolean) });
};
