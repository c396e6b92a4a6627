// A countdown bar for the current phase.

import { h } from "/dom.js";
import { say } from "/words.js";

const HURRY = 3000;

export function clock(game) {
  const fill = h("span.fill");
  const text = h("span.left");
  const element = h("div.clock", { role: "timer" }, fill, text);
  function tick() {
    const { ends, began } = game.room ?? {};
    // A phase can't end during a Redis outage, so hide the bar. It stands still during the countdown that follows.
    const left = ends == null || game.connection.state === "stalled" ? null : Math.max(0, ends - game.connection.now() - game.pausedFor);
    element.classList.toggle("idle", left == null);
    element.classList.toggle("hurry", left != null && left < HURRY);
    if (left != null) {
      const whole = Math.max(1, ends - Math.max(began, ends - 30000));
      fill.style.setProperty("--left", String(Math.min(1, left / whole)));
      const seconds = Math.ceil(left / 1000);
      if (text.dataset.seconds !== String(seconds)) { text.dataset.seconds = seconds; text.textContent = say("seconds", seconds); }
    }
  }
  const timer = setInterval(tick, 100);
  tick();
  return { element, stop: () => clearInterval(timer) };
}
