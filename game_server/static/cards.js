// The card game screen. In each round, a player picks one of nine cards, which adds to or multiplies the score.

import { clock } from "/clock.js";
import { absence, colorOf, cup, h, nameOf, swap } from "/dom.js";
import { say } from "/words.js";

export function cards(game) {
  const time = clock(game);
  const title = h("h1");
  const hint = h("p.lead", { role: "status" });
  const rules = h("ul.howto", null, ["cardRule1", "cardRule2", "cardRule3"].map((rule) => h("li", null, say(rule))));
  const table = h("div.table");
  const hands = h("ul.hands");
  const places = Array.from({ length: 9 }, (_, index) => {
    const face = h("span.face");
    const owner = h("span.owner");
    const button = h("button.playing", { type: "button", style: { "--deal": `${index * 45}ms` }, onclick: () => game.act({ op: "pick", phase: game.room.phase, card: index }) }, face, owner);
    table.append(button);
    return { button, face, owner };
  });
  // Arrow keys move the focus around the 3 × 3 grid.
  table.addEventListener("keydown", (event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -3, ArrowDown: 3 }[event.key];
    const at = places.findIndex(({ button }) => button === document.activeElement);
    if (!step || at < 0) return;
    event.preventDefault();
    places[(at + step + 9) % 9].button.focus();
  });
  const element = h("section.cards", null, h("div.top", null, time.element, title, hint, rules), table, hands);

  function update(room) {
    const { round, rounds, picking, cards: faces, owners, hands: held } = room.game;
    const mine = owners.includes(game.me);
    const playing = game.me in held;
    title.textContent = say("round", Math.max(1, round), rounds);
    const paused = game.connection.state === "stalled" || game.pausedFor > 0;
    hint.textContent = say(paused ? "paused" : !picking ? (round ? "revealed" : "getSet") : !playing ? "watch" : mine ? "picked" : "pick");
    rules.hidden = round > 0;
    table.classList.toggle("asleep", !picking && !round);
    table.classList.toggle("yours", picking && playing && !mine);
    places.forEach(({ button, face, owner }, index) => {
      const card = faces[index];
      const player = owners[index] && game.player(owners[index]);
      face.textContent = card ? textOf(card) : "";
      button.classList.toggle("open", Boolean(card));
      button.classList.toggle("times", card?.[0] === "times");
      button.classList.toggle("minus", Boolean(card) && card[1] < 0);
      button.classList.toggle("mine", owners[index] === game.me);
      button.classList.toggle("nobodys", Boolean(card) && !player);
      button.disabled = !picking || game.pausedFor > 0 || mine || Boolean(player);
      button.style.setProperty("--seat", player ? colorOf(room, player.id) : "transparent");
      owner.replaceChildren(...(player ? [nameOf(player)] : []));
      button.setAttribute("aria-label", `${index + 1}: ${card ? textOf(card) : say("face")} ${player ? player.name : ""}`);
    });
    swap(hands, room.players.filter((player) => player.id in held).map((player) => h("li", { style: { "--seat": colorOf(room, player.id) }, className: player.id === game.me ? "me" : "" },
      cup(room, player.id),
      h("span.hand", null, nameOf(player), absence(player), h("span.held", null, held[player.id].map((card) => h("span.chip", { className: card[0] }, textOf(card))))),
      h("span.sum", null, held[player.id].length ? say("total", points(held[player.id])) : "–"))));
  }
  return { element, update, stop: time.stop };
}

function points(hand) {
  const of = (kind) => hand.filter((card) => card[0] === kind).map((card) => card[1]);
  const total = of("add").reduce((sum, value) => sum + value, 0) * of("times").reduce((product, value) => product * value, 1);
  return String(total || 0).replace("-", "−");
}

function textOf([kind, value]) {
  const number = String(value).replace("-", "−");
  return kind === "times" ? `×${number}` : value > 0 ? `+${number}` : number;
}
