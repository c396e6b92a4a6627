// Tell the player what has happened to the connection, and to the other players.

import { nameOf, toast } from "/dom.js";
import { say, sayAround } from "/words.js";

/** The countdown after an outage. The page's estimate of the server's clock can make it seem slightly longer. */
const COUNTDOWN_SECONDS = 3;

const badge = document.getElementById("connection");
const trouble = document.getElementById("trouble");

/** Update the connection badge, and the banner that explains why the player can't play right now. */
export function showState(game) {
  const { state } = game.connection;
  const text = troubleOf(game);
  badge.dataset.state = state;
  badge.textContent = say(state);
  trouble.hidden = !text;
  if (trouble.textContent !== text) trouble.textContent = text;
}

function troubleOf({ connection: { state, seat }, room, pausedFor }) {
  if (state === "stopped") return say("stoppedLong");
  if (!seat || room?.status === "DONE") return "";
  if (state === "stalled") return say(seat.isPlaying ? "pausedLong" : "stalledLong");
  if (!room) return state === "closed" ? say("closedLong") : "";
  if (state === "joining") return say("arriving");
  if (state !== "open") return say("closedLong");
  return pausedFor ? say("resuming", Math.min(COUNTDOWN_SECONDS, Math.ceil(pausedFor / 1000))) : "";
}

const picks = (room) => room.game?.owners?.filter(Boolean).length ?? 0;

/** Announce what a failure has undone, who has left and who is now the host. Comparing views also catches changes that a snapshot covers. */
export function announceChanges(before, room, me) {
  if (room.status === "DONE" || !room.players.some((player) => player.id === me && !player.left)) return;
  const wasRewound = (room.rewound ?? null) !== (before.rewound ?? null);
  if (wasRewound && (room.phase < before.phase || (room.phase === before.phase && picks(room) < picks(before)))) toast(say("undone"));
  for (const was of before.players.filter((player) => player.id !== me && !player.left)) {
    const player = room.players.find(({ id }) => id === was.id);
    if (!player && wasRewound) toast(sayAround("wasForgotten", nameOf(was)));
    else if (!player || player.left) toast(sayAround(player ? "hasLeft" : "isGone", nameOf(was)));
    else if (was.connected && !player.connected && room.status !== "READY") toast(sayAround("isAway", nameOf(was)));
  }
  const host = room.players.find((player) => player.host);
  if (host && !before.players.some((player) => player.host && player.id === host.id)) {
    toast(host.id === me ? say("youHost") : sayAround("isHost", nameOf(host)));
  }
}
