// The race screen. Taps are batched into at most five messages per second. Positions arrive ten times per second.

import { clock } from "/clock.js";
import { absence, colorOf, cup, h, nameOf, swap } from "/dom.js";
import { say } from "/words.js";

const GATHER = 220;
const COUNTDOWN = 3;

export function race(game) {
  const time = clock(game);
  const title = h("h1", { role: "status" });
  const rules = h("ul.howto", null, ["raceRule1", "raceRule2", "raceRule3"].map((rule) => h("li", null, say(rule))));
  const lanes = h("ol.lanes");
  const count = h("span.countdown", { "aria-hidden": "true" });
  const button = h("button.tap", { type: "button", id: "tap" }, h("span", null, say("tap")));
  const hint = h("p.quiet");
  const zone = h("div.tapzone", null, rules, button, hint);
  const element = h("section.race", null, h("div.top", null, time.element, title), h("div.counter", null, lanes, count), zone);
  const rows = new Map();
  let taps = 0;
  let last = 0;
  let rewound = null;

  const press = (event) => {
    event.preventDefault();
    if (button.disabled) return;
    taps = Math.min(60, taps + 1);
    button.classList.toggle("beat");
  };
  // Use pointerdown, because click fires only on release and double taps would zoom.
  button.addEventListener("pointerdown", press);
  button.addEventListener("contextmenu", (event) => event.preventDefault());
  const key = (event) => {
    if (event.key !== " " && event.key !== "Enter") return;
    if (event.target !== button && event.target !== document.body && event.target.id !== "screen") return;
    if (event.repeat) event.preventDefault(); else press(event);
  };
  // Listen on the document, so that players needn't focus the button after the race has started.
  document.addEventListener("keydown", key);
  const timer = setInterval(() => {
    const start = game.room?.game?.start;
    const left = start == null ? 0 : Math.ceil(Math.max(start - game.connection.now(), game.pausedFor) / 1000);
    const digit = left > 0 && left <= COUNTDOWN && game.connection.state === "open" ? String(left) : "";
    if (count.textContent !== digit) { count.textContent = digit; count.classList.toggle("even"); }
    if (!taps || performance.now() - last < GATHER) return;
    last = performance.now();
    game.connection.post({ op: "tap", phase: game.room.phase, count: taps });
    taps = 0;
  }, 40);

  function update(room) {
    const { racers, length, start } = room.game;
    for (const player of room.players) {
      if (!(player.id in racers) || rows.has(player.id)) continue;
      const runner = h("span.runner", null, cup(room, player.id));
      const speed = h("span.speed");
      lanes.append(h("li", { style: { "--seat": colorOf(room, player.id) }, className: player.id === game.me ? "me" : "" }, h("span.racer", null, nameOf(player)), h("span.lane", null, runner), speed));
      rows.set(player.id, { runner, speed, furthest: 0 });
    }
    if (room.rewound !== rewound) for (const row of rows.values()) row.furthest = 0;
    rewound = room.rewound;
    element.style.setProperty("--racers", String(rows.size));
    const hasStarted = game.connection.now() >= start - 50;
    const running = hasStarted && !game.pausedFor;
    place(racers, length, running);
    const mine = racers[game.me];
    const off = !mine || mine[2] != null || !running;
    const held = document.activeElement === button;
    button.disabled = off;
    if (held && off) document.getElementById("screen").focus({ preventScroll: true });
    rules.hidden = hasStarted || game.connection.state !== "open" || game.pausedFor > 0;
    const text = titleOf(mine, running);
    if (title.textContent !== text) title.textContent = text;
    const advice = mine?.[2] == null ? say("tapHint") : awaited(room);
    if (hint.textContent !== advice) hint.textContent = advice;
  }

  /** Say why the race goes on for a player who has finished. */
  function awaited(room) {
    const racing = room.players.filter((player) => !player.left && room.game.racers[player.id]?.[2] === null);
    if (!racing.length) return "";
    const seconds = Math.max(0, Math.ceil((room.ends - game.connection.now() - game.pausedFor) / 1000));
    return say(racing.some((player) => player.connected) ? "waitRacers" : "waitAway", seconds);
  }

  function titleOf(mine, running) {
    const { state } = game.connection;
    if (state !== "open") return say(state === "stalled" || state === "joining" ? "racePaused" : "raceOffline");
    if (!mine) return say("watch");
    return mine[2] != null ? say("finished", (mine[2] / 1000).toFixed(2)) : say(running ? "go" : "getSet");
  }

  function place(racers, length, running) {
    for (const [id, [position, speed, finish]] of Object.entries(racers)) {
      const row = rows.get(id);
      if (!row) continue;
      // The server notices an outage only after the cups have slid on. They wait there for the race to catch up.
      row.furthest = Math.max(row.furthest, position);
      row.runner.style.setProperty("--at", String(row.furthest / length));
      row.runner.style.setProperty("--fast", String(running && finish == null ? Math.min(1, (speed - 3) / 40) : 0));
      row.runner.classList.toggle("home", finish != null);
      const tag = finish == null ? absence(game.player(id)) : null;
      const said = tag?.textContent ?? (finish != null ? (finish / 1000).toFixed(2) : running ? String(speed) : "");
      if (row.speed.textContent !== said) swap(row.speed, tag ?? said);
    }
  }

  function live({ game: racers }) {
    if (!game.room?.game?.length) return;
    game.room.game.racers = racers;
    update(game.room);
  }
  return { element, update, live, stop: () => { clearInterval(timer); document.removeEventListener("keydown", key); time.stop(); } };
}
