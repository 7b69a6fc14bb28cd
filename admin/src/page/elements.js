// DOM helpers. Data from the node is always inserted as text, never as HTML.

const byId = id => document.getElementById(id);

const element = (tag, text = "", className = "") => Object.assign(document.createElement(tag), { textContent: text, className });

const parent = (tag, className, children) => {
  const parent = element(tag, "", className);
  parent.append(...children);
  return parent;
};

// Assigns only the properties that differ, so that a redraw causes no needless layout.
const update = (element, properties) => {
  for (const [name, value] of Object.entries(properties)) if (element[name] !== value) element[name] = value;
};

// Splits text into nodes so that a line does not break at the hyphen of a name such as `web-1`.
const unbroken = text => text.split(/( )/).map(word => (word.includes("-") ? element("span", word, "word") : word));

const write = (element, text) => {
  if (element.textContent !== text) element.replaceChildren(...unbroken(text));
};

// Renders one child element per item, and replaces only the elements whose `content` has changed.
const show = (list, items, make) => {
  const wanted = new Set(items.map(({ key }) => key)), there = new Map();
  for (const child of [...list.children]) {
    if (wanted.has(child.key)) there.set(child.key, child);
    else child.remove();
  }
  items.forEach((item, place) => {
    let child = there.get(item.key);
    if (!child || child.content !== item.content) {
      child?.remove();
      child = Object.assign(make(item), { key: item.key, content: item.content });
    }
    if (list.children[place] !== child) list.insertBefore(child, list.children[place] ?? null);
  });
};
