// DOM helpers. They insert strings as text nodes, so player input is never parsed as HTML.

import { say } from "/words.js";

const SVG = "http://www.w3.org/2000/svg";

/** Create an element: `h("p.lead", { title: "…" }, "text", node)`. Properties starting with "on" are listeners. */
export function h(selector, properties, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag || "div");
  if (classes.length) element.className = classes.join(" ");
  for (const [name, value] of Object.entries(properties ?? {})) {
    if (value == null || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "className") element.classList.add(...value.split(" ").filter(Boolean));
    else if (name === "style") for (const [property, text] of Object.entries(value)) element.style.setProperty(property, text);
    else if (name in element && name !== "list") element[name] = value;
    else element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}

/** Like `h`, but creates an SVG element and sets attributes instead of properties. */
export function svg(selector, attributes, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElementNS(SVG, tag);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name === "style") for (const [property, text] of Object.entries(value)) element.style.setProperty(property, text);
    else element.setAttribute(name, value);
  }
  element.append(...children.flat());
  return element;
}

/** Replace the children, and restore the focus to the element with the same `data-key` or ID, if any. */
export function swap(parent, ...children) {
  const held = parent.contains(document.activeElement) ? document.activeElement : null;
  const key = held?.dataset.key ?? held?.id;
  parent.replaceChildren(...children.flat().filter((child) => child != null && child !== false));
  if (!key) return;
  for (const element of parent.querySelectorAll("button, input, select, a")) {
    if ((element.dataset.key ?? element.id) === key) { element.focus({ preventScroll: true }); return; }
  }
}

/** Render a player's name in <bdi>, so that right-to-left names don't reorder the surrounding text. */
export function nameOf(player) {
  const name = player?.name ?? "?";
  // Style sheets use --ems to shrink a long name until it fits.
  return h("bdi.name", { style: { "--ems": String(emsOf(name)) } }, name);
}

const ruler = document.createElement("canvas").getContext("2d");
ruler.font = `bold 100px ${getComputedStyle(document.documentElement).fontFamily}`;

/** Return the width of bold text, as a multiple of its font size. */
export function emsOf(text) { return ruler.measureText(text).width / 100; }

/** Render a tag for a player who has left or is away. Return null for everyone else. */
export function absence(player) {
  return player.left || !player.connected ? h("span.tag.away", null, say(player.left ? "left" : "away")) : null;
}

/** Render a name for a heading. Only Latin names use the heading font, so that no name mixes two fonts. */
export function headline(player) {
  const name = nameOf(player);
  name.classList.toggle("plain", /^[\x20-\x7e\u00c0-\u00ff]*$/.test(name.textContent));
  return name;
}

// Each color is bright enough as a background for dark text, in both themes.
const COLORS = ["#ff7a59", "#4cc9a4", "#ffc44d", "#74b9f2", "#c3a3f5", "#ff9fc0", "#a9d152", "#dcae80", "#b4c0cc"];

/** Return a player's color, based on joining order. */
export function colorOf(room, id) {
  const seat = room.players.findIndex((player) => player.id === id);
  return COLORS[(seat < 0 ? 0 : seat) % COLORS.length];
}

const letters = "Segmenter" in Intl ? new Intl.Segmenter() : null;

/** Split a name into its visible characters. */
export function lettersOf(name) { return letters ? Array.from(letters.segment(name), (one) => one.segment) : [...name]; }

/** Render a player's avatar: a cup seen from above, with the player's color and initial. */
export function cup(room, id) {
  const player = room.players.find((one) => one.id === id);
  return h("span.cup", { style: { "--seat": colorOf(room, id) }, "aria-hidden": "true" }, h("span", null, lettersOf(player?.name ?? "?")[0]));
}

/** Format a value in units of 0.01% as a percentage. */
export function percent(hundredths) { return `${(hundredths / 100).toFixed(1)} %`; }

export function toast(text, kind = "") {
  const element = h("p.toast", { className: kind }, text);
  const all = document.getElementById("toasts");
  all.append(element);
  while (all.children.length > 3) all.firstChild.remove();
  setTimeout(() => element.remove(), 4000);
}

/** Show a confirmation dialog. Resolves to true for `yes`, false for `no`, or null after `dismissQuestion`. */
export function asked(question, detail, yes, no) {
  return new Promise((resolve) => {
    const close = (answer) => () => { dialog.close(); dialog.remove(); resolve(answer); };
    const dialog = h("dialog.card", { oncancel: close(false), ondismiss: close(null) },
      h("h2", null, question), h("p", null, detail),
      h("div.row", null,
        h("button.grow", { type: "button", onclick: close(false), autofocus: true }, no),
        h("button.grow.primary", { type: "button", id: "sure", onclick: close(true) }, yes)));
    document.body.append(dialog);
    dialog.showModal();
  });
}

export function dismissQuestion() { document.querySelector("dialog")?.dispatchEvent(new Event("dismiss")); }
