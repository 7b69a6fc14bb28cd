// Starts the page. Changes are drawn at most once per frame, and durations are updated every second.

let isDrawn = true;

const draw = () => {
  const problems = currentProblems();
  // The boxes show no durations, and there can be thousands of them.
  if (!isDrawn) drawBoxes(problems);
  isDrawn = true;
  drawProblems(problems);
  drawChart();
  drawChanges();
  drawData();
};

const redraw = () => {
  if (isDrawn) requestAnimationFrame(draw);
  isDrawn = false;
};

byId("filter").addEventListener("input", redraw);
byId("close").addEventListener("click", () => byId("one").close());
byId("login").addEventListener("submit", event => {
  event.preventDefault();
  sessionStorage.setItem("token", byId("token").value.trim());
});

// A hidden tab gets no animation frames, so this timer also keeps the headline in the tab's title current.
setInterval(draw, second);

for (;;) {
  await follow().catch(error => { refusal = error.cause ? error.message : ""; });
  redraw();
  if (byId("login").hidden) await sleep(2 * second);
  else await new Promise(resolve => byId("login").addEventListener("submit", resolve, { once: true }));
}
