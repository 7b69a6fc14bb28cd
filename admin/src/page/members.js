// The grid with one box per member, and the dialog with a member's details.

// Up to `maxCards` boxes show details. Up to `maxLabels` boxes show names. Larger grids show only symbols.
const maxCards = 24, maxLabels = 200;
// The ways in which a box can be marked, in the order of the legend. Each mark has a symbol in the style sheet.
const marks = {
  alive: "healthy", dead: "dead", critical: "critical", unreachable: "unreachable", suspect: "not responding",
  warning: "with a warning", drained: "drained", left: "left", unknown: "unknown",
};

const byPresenceAndName = (one, other) => (one.state === "left") - (other.state === "left") || byName(one.name, other.name);
const isDrained = ({ tags }) => "drain" in tags;
const versionOf = ({ version, tls }) => joined([version && "version " + version, tls && "TLS " + tls], "\n");
const roundTripOf = ({ rtt_ms }) => (rtt_ms == null ? "" : rtt_ms.toFixed(1) + "\u00a0ms");

// Returns the most severe problem of each affected member. A fault of the whole network affects its reporters.
const problemsByMember = problems => {
  const present = namesOf([...members.values()].filter(isPresent));
  const affected = ({ culprits, reporters, reporter_count }) =>
    culprits.length ? culprits : reporter_count >= present.length ? present : reporters;
  return new Map(problems.toReversed().flatMap(problem => affected(problem).map(name => [name, problem])));
};

// Returns a member's mark, and its status in words.
const statusOf = (member, problem, alone) => {
  if (alone && member.state !== "left") return member.name === node ? ["critical", "isolated"] : ["unknown", "unknown"];
  if (problem?.about === "probation") return [problem.severity, "flapping"];
  if (member.state !== "alive") return [member.state, predicates[member.state] ?? member.state];
  const drained = isDrained(member) && "drained";
  if (problem) return [problem.severity, joined([drained || "alive", problem.severity], ", ")];
  return [drained || "alive", drained || "alive"];
};

// Returns a button that opens the dialog for a member.
const opener = name => Object.assign(element("button"), { onclick: () => openDialog(name) });

const boxElement = ({ key }) => {
  const box = Object.assign(opener(key), { tabIndex: -1 });
  box.append(element("span", key, "name"), element("span", "", "status"), element("span", "", "facts"));
  return box;
};

const drawLegend = all => {
  const counts = Object.keys(marks).map(key => ({ key, content: all.filter(({ mark }) => mark === key).length }));
  show(byId("tally"), counts.filter(({ content }) => content), ({ key, content }) =>
    parent("li", "", [element("i", "", "mark " + key), content + " " + marks[key]]));
};

const drawBoxes = problems => {
  const blamed = problemsByMember(problems), alone = isAlone();
  const all = [...members.values()].sort(byPresenceAndName).map(member => {
    const [mark, status] = statusOf(member, blamed.get(member.name), alone);
    return { ...member, key: member.name, mark, status };
  });
  // A culprit that is not a member, such as a refused host, gets a box before the members.
  const outsiders = [...blamed].filter(([name]) => !members.has(name))
    .map(([name, { severity }]) => ({ name, key: name, tags: {}, mark: severity, status: "not a member" }));
  all.unshift(...outsiders);
  const words = byId("filter").value.toLowerCase().match(/\S+/g) ?? [];
  const shown = !words.length ? all : all.filter(member => {
    const text = [member.name, member.status, marks[member.mark], tagsOf(member), versionOf(member)].join(" ").toLowerCase();
    return words.every(word => text.includes(word));
  });
  const boxes = byId("boxes"), size = shown.length <= maxCards ? "cards" : shown.length <= maxLabels ? "labels" : "dots";
  update(boxes, { className: size });
  // The box width in characters. Longer names wrap.
  boxes.style.setProperty("--longest", Math.min(14, Math.max(6, ...shown.map(({ name }) => name.length))));
  show(boxes, shown, boxElement);
  shown.forEach((member, index) => {
    const box = boxes.children[index], description = member.name + ", " + member.status;
    update(box, { className: "mark " + member.mark, ariaLabel: description, title: description });
    if (size !== "cards") return;
    const path = member.name === node ? "this node" : member.state === "alive" && !alone && roundTripOf(member);
    write(box.children[1], joined([member.status, path], " · "));
    update(box.children[2], { textContent: joined([member.addr, versionOf(member), tagsOf(member)], "\n") });
  });
  if (boxes.firstChild && !boxes.querySelector("[tabindex='0']")) boxes.firstChild.tabIndex = 0;
  write(byId("shown"), words.length ? shown.length + " of " + all.length : "");
  drawLegend(all);
};

// The grid is a single tab stop. The arrow keys move between boxes.
byId("boxes").addEventListener("keydown", event => {
  const boxes = [...byId("boxes").children], from = boxes.indexOf(event.target);
  const row = boxes.filter(box => box.offsetTop === boxes[0].offsetTop).length;
  const steps = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -row, ArrowDown: row, Home: -from, End: boxes.length - 1 - from };
  const to = boxes[from + steps[event.key]];
  if (!to) return;
  event.preventDefault();
  boxes[from].tabIndex = -1;
  to.tabIndex = 0;
  to.focus();
});

const problemsOf = name => currentProblems().filter(({ culprits }) => culprits.includes(name))
  .slice(0, maxLines).map(({ summary }) => summary + ".").join("\n") || "none";

const definitions = facts => Object.entries(facts).flatMap(([name, value]) => [element("dt", name), element("dd", value)]);

const factElements = (member, accusations) => {
  const { name, addr, state, since, why, loss, version, tls } = member;
  const suspicions = accusations.map(({ by, confirmed_by, evidence, outcome, seconds_ago }) => {
    const accusers = [by, ...confirmed_by].join(", ");
    return clock(now() - seconds_ago * second) + " " + accusers + ": " + evidence.text + " (" + outcome.kind + ")";
  });
  return definitions({
    State: (predicates[state] ?? state) + " for " + span(now() - since) + (why ? ": " + why.evidence.text : ""),
    Problems: problemsOf(name),
    Address: addr,
    "Round trip": (roundTripOf(member) || "not measured") + (loss ? ", " + Math.round(loss * 100) + " % of pings lost" : ""),
    Version: version ?? members.get(name)?.version ?? "unknown",
    TLS: tls ?? members.get(name)?.tls ?? "unknown",
    Tags: tagsOf(member) || "none",
    "Suspected by": suspicions.reverse().slice(0, maxLines).join("\n") || "no recent suspicions",
  });
};

const openDialog = async name => {
  const known = members.get(name);
  byId("name").textContent = name;
  byId("facts").replaceChildren(...(known ? factElements(known, []) : definitions({ State: "not a member", Problems: problemsOf(name) })));
  byId("one").showModal();
  if (!known) return;
  try {
    const { member, accusations } = await askJson("/v1/members/" + encodeURIComponent(name) + "/why");
    if (member && byId("name").textContent === name) byId("facts").replaceChildren(...factElements(toMember(member), accusations));
  } catch (error) {
    byId("facts").append(...definitions({ "Request failed": error.message }));
  }
};
