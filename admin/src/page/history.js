// The chart and the list of the last hour's joins, leaves and deaths.

// Events of the same kind share one line if each follows the previous event within this time.
const burstWindow = 10 * second;

// Returns the top of the chart's scale. The value is round and even, so that the middle label is a whole number.
const scaleTop = highest => {
  const unit = 10 ** Math.floor(Math.log10(Math.max(1, highest)));
  return [2, 4, 6, 8, 10].map(factor => factor * unit).find(top => top >= highest);
};

const drawChart = () => {
  const minuteOf = time => Math.floor(time / minute), last = minuteOf(now()), columns = new Map();
  for (let key = last - 59; key <= last; key++) columns.set(key, key < minuteOf(past.from) ? null : {});
  for (const { time, event } of past.events) {
    const counts = columns.get(minuteOf(time));
    if (counts) counts[event] = (counts[event] ?? 0) + 1;
  }
  const total = counts => Object.values(counts ?? {}).reduce((sum, number) => sum + number, 0);
  const top = scaleTop(Math.max(...[...columns.values()].map(total)));
  [top, top / 2, 0].forEach((value, index) => write(byId("scale").children[index], String(value)));
  const items = [...columns].map(([key, counts]) => ({ key, counts, content: JSON.stringify([counts, top]) }));
  show(byId("hour"), items, ({ key, counts }) => {
    const events = Object.keys(verbs).filter(event => counts?.[event]);
    const column = parent("li", counts ? "" : "unrecorded", events.map(event => {
      const bar = element("i", "", event);
      bar.style.height = (100 * counts[event]) / top + "%";
      return bar;
    }));
    if (events.length) column.title = clock(key * minute) + ": " + events.map(event => counts[event] + " " + verbs[event]).join(", ");
    return column;
  });
};

const drawChanges = () => {
  const bursts = runs(past.events, (one, next) => one.event === next.event && next.time - one.time <= burstWindow);
  const changes = bursts.slice(-maxLines).reverse().map(burst => {
    const [{ time, event, name, text }] = burst, names = [...new Set(namesOf(burst))];
    return { key: time + event + name, time: clock(time), content: burst.length === 1 ? text : listed(names) + " " + verbs[event] };
  });
  if (past.from > now() - hour) changes.push({ key: "from", time: clock(past.from), content: "The record starts here." });
  if (!changes.length) changes.push({ key: "none", time: "", content: "No member joined, left or died." });
  show(byId("changes"), changes, ({ time, content }) => parent("li", "", [element("time", time, "soft"), parent("span", "", unbroken(content))]));
};
