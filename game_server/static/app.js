// The page's entry point. It chooses a screen from the server's view of the room, which is the only game state.

import { linkedCode } from "/codes.js";
import { asked, cup, dismissQuestion, h, nameOf, toast } from "/dom.js";
import { home, saucer } from "/home.js";
import { lobby } from "/lobby.js";
import { cards } from "/cards.js";
import { race } from "/race.js";
import { scoreboard } from "/scoreboard.js";
import { roulette } from "/roulette.js";
import { GameConnection } from "/seat.js";
import { announceChanges, showState } from "/notices.js";
import { blockUntilQuiet, ignoreLeftoverTaps } from "/taps.js";
import { say, sayError } from "/words.js";

const root = document.getElementById("screen");
const code = document.getElementById("room-code");
const foot = document.getElementById("foot");
const flying = document.getElementById("stickers");

const connection = new GameConnection();
const game = {
  connection,
  room: connection.bill,
  me: connection.bill?.you ?? null,
  /** Why the player is back on the home screen, as a key in words.js. */
  notice: null,
  act,
  /** How many milliseconds remain of the countdown after an outage. */
  get pausedFor() { return Math.max(0, (this.room?.resumes ?? 0) - connection.now()); },
  get isHost() { return this.room?.players.some((player) => player.host && player.id === this.me) ?? false; },
  player(id) { return this.room?.players.find((player) => player.id === id); },
};

const GAMES = { cards: ["cards", cards], racing: ["race", race] };

const GONE = { kicked: "kicked", away: "awayTooLong", left: "leftRoom", leftGame: "leftGame", over: "over", lost: "roomLost", forgotten: "forgotten", unknown: "noSeat" };

let shown = null;
let shownKey = "";
let shownStatus;
let countdown = null;
/** True until we know what has become of the seat that the page was opened with. */
let isReturning = Boolean(connection.seat);
/** The code in the link that the player opened, if it leads to another room than the saved seat's. */
let invitation = isReturning && linkedCode() !== connection.seat.code ? linkedCode() : null;

function screenOf(room) {
  if (!room) return connection.seat ? ["arriving", arriving] : ["home", home];
  if (room.status === "READY") return ["lobby", lobby];
  if (room.status === "PLAYING") return GAMES[room.playing] ?? ["unknown", unknown];
  if (room.status === "SCORE_BOARD") return ["scoreboard", scoreboard];
  return ["roulette", roulette];
}

/** Fallback screen for a minigame that was added to the server after this page loaded. */
function unknown() {
  return { element: h("section.arriving", null, saucer(), h("h1", null, say(game.room.playing)), h("p.lead", null, say("version"))) };
}

/** The screen shown while entering a room with a saved token. */
function arriving() {
  const giveUp = async () => {
    if (!await asked(say("sure"), say("sureArriving", connection.seat.code), say("yes"), say("stay"))) return;
    connection.forget();
    goHome();
  };
  return { element: h("section.arriving", null, saucer(), h("h1", null, connection.seat.code), h("p.lead", null, say("arriving")), h("button.link", { type: "button", onclick: giveUp }, say("elsewhere"))) };
}

function render() {
  // Read this first: a pause that ends halfway through would otherwise leave the controls disabled.
  const wasPaused = game.pausedFor > 0;
  const [key, make] = screenOf(game.room);
  code.hidden = !game.room;
  code.textContent = game.room?.code ?? "";
  foot.hidden = !game.room || game.room.status === "DONE";
  if (game.room?.status !== shownStatus) {
    // The cost of leaving changes when the game starts or ends, so an open question would be out of date.
    if (!shownStatus || shownStatus === "READY" || foot.hidden) dismissQuestion();
    shownStatus = game.room?.status;
    ignoreLeftoverTaps();
  }
  if (key !== shownKey) {
    shown?.stop?.();
    shownKey = key;
    shown = make(game);
    root.dataset.screen = key;
    root.replaceChildren(shown.element);
    // Move the focus so that screen readers and keyboard navigation start at the top of the new screen.
    root.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  shown.update?.(game.room);
  showState(game);
  clearTimeout(countdown);
  if (wasPaused || game.pausedFor) countdown = setTimeout(render, game.pausedFor % 1000 + 1);
}

function show(room) {
  if (game.room) announceChanges(game.room, room, game.me);
  game.room = room;
  render();
}

/** Show the home screen. A pending invitation, or else `code`, is filled in. */
function goHome(notice = null, code = null) {
  history.replaceState(null, "", `/${invitation ?? code ?? ""}`);
  game.room = game.me = invitation = null;
  game.notice = notice;
  isReturning = false;
  shownKey = "";
  dismissQuestion();
  render();
}

/** Send a player's action. If it fails, show the error and return null. */
async function act(message) {
  try {
    return await connection.ask(message);
  } catch (error) {
    toast(sayError(error.code), "bad");
    return null;
  }
}

/** Ask before leaving, and again if the game starts in the meantime. Resolves to true if the player has left. */
async function leave(question, inLobby = game.room.status === "READY") {
  const answer = await asked(question, say(inLobby ? "sureLobby" : "sureGame"), say("yes"), say("stay"));
  if (answer === false || !game.room || game.room.status === "DONE") return false;
  try {
    if (answer) return Boolean(await connection.ask({ op: "leave" }, inLobby ? { lobby_only: true } : null));
  } catch (error) {
    if (error.code !== "too_late") { toast(sayError(error.code), "bad"); return false; }
  }
  // The player's finger may already be on its way to confirm the earlier question.
  blockUntilQuiet();
  return leave(question, false);
}

/** Animate a player's emote across the screen. */
function fly(player, text) {
  const element = h("p.sticker", { style: { "--x": `${6 + Math.random() * 40}%`, "--tilt": `${Math.random() * 16 - 8}deg` } }, cup(game.room, player.id), nameOf(player), h("bdi.word", null, text));
  flying.append(element);
  while (flying.children.length > 6) flying.firstChild.remove();
  setTimeout(() => element.remove(), 3200);
}

connection.addEventListener("state", () => { shown.update?.(game.room); showState(game); });
connection.addEventListener("waiting", () => { toast(say("waiting")); render(); });
connection.addEventListener("welcome", async ({ detail: { room } }) => {
  const wasReturning = isReturning;
  isReturning = false;
  if (wasReturning && room.status === "DONE" && linkedCode() !== room.code) {
    // Only the room's own link shows a finished game again.
    connection.forget();
    return goHome();
  }
  game.me = room.you;
  history.replaceState(null, "", `/${room.code}`);
  show(room);
  if (wasReturning && invitation && !await leave(say("switchRoom", room.code, invitation))) invitation = null;
});
connection.addEventListener("event", ({ detail }) => {
  if (!game.me) return;
  if (JSON.stringify(detail.room) !== JSON.stringify({ ...game.room, you: null })) show(detail.room);
  const who = detail.type === "player.emoted" && game.player(detail.data.player);
  if (who) fly(who, detail.data.emote);
});
connection.addEventListener("live", ({ detail }) => shown?.live?.(detail));
connection.addEventListener("gone", ({ detail: { why, code } }) => {
  // Keep showing a finished room's last screen, because it says who pays, unless a failure has undone that result.
  if (game.room?.status === "DONE" && !["left", "lost", "forgotten"].includes(why)) return;
  // A player who came for another room, or for a new one, needn't hear that an old room has closed.
  const isOldNews = isReturning && linkedCode() !== code && (invitation || ["over", "lost", "forgotten"].includes(why));
  goHome(isOldNews ? null : GONE[why], why === "away" || why === "forgotten" ? code : null);
});

foot.append(
  h("div.says", { role: "group", "aria-label": say("say") }, say("stickers").split("|").map((word) =>
    h("button.small", { type: "button", onclick: () => act({ op: "emote", emote: word }) }, word))),
  h("button.link", { type: "button", id: "leave", onclick: () => leave(say("sure")) }, say("leave")));
render();
